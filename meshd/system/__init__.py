"""The code that talks to the operating system: kernel, disk, sockets and threads.

agent/ runs the core, using kernel/ and storage/. This layer calls features only through agent/hooks.py.
"""
