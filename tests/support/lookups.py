"""Puts DNS replies into the logs of a World's hosts."""

import time

import dns.message
import dns.rcode
import dns.rrset


def log_reply(host, endpoint, text, ago_s=0):
    """Log the reply "NAME TYPE RESULT", whose result is a response code or an address. Return the log."""
    name, kind, result = text.split()
    reply = dns.message.make_response(dns.message.make_query(name, kind))
    if result.isalpha():
        reply.set_rcode(dns.rcode.from_text(result))
    else:
        reply.answer.append(dns.rrset.from_text(f"{name}.", 9, "IN", kind, result))
    log = host.features.dns.resolver.directory.log_of(frozenset([endpoint]))
    log.add(reply.to_wire(), time.monotonic() - ago_s)
    return log
