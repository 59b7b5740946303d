"""Measures the cost of serving topologies. Exits with 1 if a version goes back or the load causes an election."""

import argparse
import resource
import sys

import change
import compare
import scale_out

COMPARISONS = "polls", "streams", "polls-tls", "streams-tls"
SCENARIOS = *COMPARISONS, "change", "move", "move-tls", "group", "group-tls"

parser = argparse.ArgumentParser(prog="benches/fanout", description=__doc__)
parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help=f"{', '.join(SCENARIOS)} (default: all)")
parser.add_argument("--clients", type=int, default=9000, help="clients of one server (default: %(default)s)")
parser.add_argument("--group-clients", type=int, default=45_000, help="clients of the group (default: %(default)s)")
arguments = parser.parse_args()
if unknown := set(arguments.scenarios) - set(SCENARIOS):
    parser.error(f"unknown scenario {unknown.pop()}")
resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)

selected = [name for name in SCENARIOS if name in (arguments.scenarios or SCENARIOS)]
if selected[0] in COMPARISONS:
    compare.print_header()
for name in selected:
    if name in COMPARISONS:
        compare.report(arguments.clients, name.startswith("streams"), name.endswith("-tls"))
        continue
    print(f"\n{name}:")
    if name == "change":
        change.report(arguments.clients)
    elif name.startswith("move"):
        scale_out.time_move(arguments.group_clients, name.endswith("-tls"))
    elif not scale_out.run(arguments.group_clients, name.endswith("-tls")):
        sys.exit(1)
