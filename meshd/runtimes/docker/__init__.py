"""Docker's network and IPAM drivers (CNM).

plugin.py dispatches Docker's calls to driver.py and ipam.py, and networksync.py updates Docker's networks.
Docker tells a driver little about a container, so a root helper (namesender.py) supplies the rest:

* Names and labels: engine.py reads them, containernames.py follows them, and containerlabels.py interprets
  them. joining.py gets them before the container's first packet.
* Former addresses: requesters.py works out which container is asking, with starts.py in the helper.
* DNS: intercept.py opens sockets inside the container, and dnsproxies.py serves them in the daemon.
  sandboxes.py and shortnames.py decide which names are left to Docker.
* Crashes: exits.py reads how containers ended, crashes.py judges that, and crashalarms.py reports it.
* Compose projects: projects.py lists their containers and volumes, and projectsurvey.py asks all hosts.
"""
