"""``meshctl trace`` and ``ping``.

trace.py outlines the stages of a trace, and targets.py resolves its arguments. collect.py asks a path's hosts
for their evidence. ping.py applies the same checks to the paths between two hosts.
"""
