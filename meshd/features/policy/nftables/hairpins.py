"""The nftables rules that see the end of a TCP connection which br_netfilter redirects in a bridge. No I/O.

Examples are a call to a neighbour's published port, and a backend's call to itself. Their replies pass the
rules before NAT has restored the source, so the entry for the called address never sees the server's FIN.
If the host routes the replies, as it does a backend's, the entry for the server's own address misses it.
Both forms of the table have these rules (tracking.py, trackingonly.py).

No packet finds that entry after the server's reset. It is left to the daemon (enforce/tracker.py).
"""

from meshd.core.plan import names

# Records the sequence number that the server's FIN acknowledges, under the peer's port 0.
NOTE_FIN = (
    f'iifname != "{names.VXLAN}*" tcp flags & fin == fin '
    "update @m_fins_in { oifname . th dport . th sport & 0 . @th,64,32 }"
)

# The client's next segment has that number, and passes both entries. Reused ports keep their entry, for
# the reason that reusedports.py gives.
APPLY_FIN = (
    "@th,96,32 & 0xa0000 == 0 "  # neither SYN nor PSH
    "iifname . th sport . th dport & 0 . @th,32,32 @m_fins_in $flow @m_open_out$v $flow != @m_reused$v "
    "$flow != @m_closed_out$v add @m_half_in$v { $flow } $flow @m_half_out$v jump m_end_request_out$v"
)

# A container that calls itself also has an entry as the server, with its own address as the peer. Its FIN or
# reset has that key only as it returns to the bridge port.
_AS_SERVER = "iifname . $ip saddr . th sport . th dport"
IS_OWN_REPLY = f"{_AS_SERVER} @m_open_in$v oifname . $ip daddr . th sport . th dport @m_open_in$v"
END_OWN_CALL = f"""
	chain m_end_own_call$v {{
		{NOTE_FIN}
		{_AS_SERVER} != @m_closed_in$v goto m_end_reply_out$v
	}}
"""
