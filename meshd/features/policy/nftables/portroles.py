"""The nftables rules that keep isolated endpoints' TCP connections open in an upgrade from 0.1.0.

That version did not track TCP connections. It remembered one role for each port of an endpoint: low
ports serve and high ports call, except for those in the sets ``serving`` and ``calling``.

``adopt`` reads those sets only for the bridge ports that it had isolated (set ``legacy``), and only for
connections that have no entry yet.

``roles`` keeps the sets current. It stays because the table's text must equal that of release 0.2.1807. After
a rollback, that release would otherwise recreate the table, and lose the connections that open meanwhile.
"""

from meshd.core.plan.elements import SetSpec
from meshd.features.policy.nftables.templates import (
    BACK,
    FAMILY,
    NUMBER,
    PORT,
    VERSIONS,
    render,
    template_vars,
)
from meshd.features.policy.nftables.tracking import IDLE_S

FIRST_CLIENT_PORT = 32768  # the start of Linux's default ip_local_port_range

ROLE_SETS = ("serving", "calling")
SETS = {
    **dict.fromkeys(ROLE_SETS, SetSpec(FAMILY, (PORT, NUMBER), learned=True, size=262_144)),
    "legacy": SetSpec(FAMILY, (PORT,), learned=True, timeout_s=IDLE_S),
}

_ROLES = f"""
	chain m_roles {{
		tcp flags & ack == ack goto m_server
		tcp sport >= {FIRST_CLIENT_PORT} delete @m_serving {{ iifname . tcp sport }} return
		add @m_calling {{ iifname . tcp sport }}
	}}

	chain m_server {{
		tcp sport < {FIRST_CLIENT_PORT} delete @m_calling {{ iifname . tcp sport }} return
		add @m_serving {{ iifname . tcp sport }}
	}}
"""

_ADOPT = """
	chain m_adopt_$here {
		$own_port >= $client $device . $own_port != @m_serving goto m_adopt_$called
		$own_port < $client $device . $own_port @m_calling goto m_adopt_$called
		goto m_adopt_$served
	}
"""

_ADOPTED = """
	chain m_adopt_$role {
		jump m_$role
		$cls $passes tcp flags & (fin | syn | rst) == 0 add @m_open_$opened$v { $flow }
	}
"""


def render_chains() -> str:
    """Return the chains."""
    text = _ROLES
    for way in BACK:
        for version in VERSIONS:
            served, called = (template_vars(way, version, opened) for opened in BACK)
            roles = {"served": served["role"], "called": called["role"]}
            text += render(_ADOPT, template_vars(way, version), client=FIRST_CLIENT_PORT, **roles)
            text += render(_ADOPTED, served) + render(_ADOPTED, called)
    return text
