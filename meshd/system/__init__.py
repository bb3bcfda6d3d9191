"""The code that talks to the operating system: kernel, disk, sockets and threads."""
