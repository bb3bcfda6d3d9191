"""Packet marks of other programs that contain some of meshd's bits."""

MULLVAD = 0x6D6F_6C65  # exempts a packet from the VPN
NETBIRD = 0x0001_BD10  # one of the values from 0x1bd00 to 0x1bdff
PROXMOX = 0x8000_0000  # its firewall has accepted the packet
