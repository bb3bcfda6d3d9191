"""An import-linter contract that forbids cycles between modules, also through imports that only serve annotations.

The built-in `acyclic_siblings` contract treats a package as one unit. It would also reject two packages that use
different modules of each other, such as kernel/devices and kernel/netlink.
"""

import graphlib

from importlinter import Contract, ContractCheck, output


class NoCycles(Contract):
    def check(self, graph, verbose):
        importers = {
            module: graph.find_modules_that_directly_import(module) for module in sorted(graph.modules)
        }
        try:
            graphlib.TopologicalSorter(importers).prepare()
        except graphlib.CycleError as error:
            return ContractCheck(kept=False, metadata={"cycle": error.args[1]})
        return ContractCheck(kept=True)

    def render_broken_contract(self, check):
        output.print_error(" -> ".join(check.metadata["cycle"]))
