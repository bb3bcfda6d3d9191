"""LAN addresses: addresses of services that one host at a time answers for, and that outlive that host.

election.py chooses the holder, keeper.py runs the elections, and lan.py takes and announces an address.
witness.py notices a blocked link. translated.py says whose containers call the services without the holder.
The holder that `status` shows comes from services/model/lanholders.py.
"""
