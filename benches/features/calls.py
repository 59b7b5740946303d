"""The calls to time. Each generator changes the cluster only while the caller works on its present call."""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial

from clusters import CLUSTER, Cluster
from sdks import LANGUAGES, Client

CONSOLE = "/ui/clusters/default"
# A name, a call to time, and one that undoes it afterwards.
Feature = tuple[str, Callable[[], object], Callable[[], object] | None]


def list_writes(cluster: Cluster) -> Iterator[Feature]:
    extra = next(cluster.unused)
    drain = partial(cluster.change, drain=[extra])
    yield "CLI: `apply --add`", partial(cluster.run, "apply", f"--add={extra}", "--yes"), drain
    yield "REST: post an unchanged list", cluster.post_list, None
    # With Redis, the servers' gossip takes most of the time of any change.
    if cluster.driver != "redis":
        yield "REST: add a node", partial(cluster.change, "short=false", add=[extra]), drain
        yield "REST: add a node, with `short`", partial(cluster.change, add=[extra]), drain
        yield "REST: replace a quarter of the list", cluster.replace_quarter, None


def list_sdk_calls(cluster: Cluster) -> Iterator[Feature]:
    """An SDK gets the same topologies with every driver, so only a plain table times them."""
    if cluster.driver != "none":
        return
    extra = next(cluster.unused)
    keys = "".join(f"user:{number}\n" for number in range(10_000))
    for language in LANGUAGES:
        with closing(Client(cluster, language)) as client:
            yield f"{language}: start and get the topology", client.start, client.close
            client.start()
            follow = partial(client.add_and_follow, extra)
            yield f"{language}: until it has an added node", follow, partial(cluster.change, drain=[extra])
            yield f"{language}: route 10,000 keys", partial(client.call, "POST", "/routes", keys), None


def list_reads(cluster: Cluster) -> Iterator[Feature]:
    # The controller surveys the Redis servers at most twice a second, so a repeated call would wait.
    rest = partial(time.sleep, 0.5) if cluster.driver == "redis" else None
    plan = json.loads(cluster.call(f"{CLUSTER}/plans?limit=1"))["items"][0]["id"]
    pages = {
        "REST: the topology": f"{CLUSTER}/topology",
        "REST: a page of nodes": f"{CLUSTER}/nodes",
        "REST: a page of shards": f"{CLUSTER}/shards",
        "REST: a page of plans": f"{CLUSTER}/plans",
        "REST: a plan": f"{CLUSTER}/plans/{plan}",
        "REST: the history of a slot": f"{CLUSTER}/explain?slot=9000",
        "REST: the metrics": "/metrics",
        "Console: the overview": "/ui",
        "Console: a cluster": CONSOLE,
        "Console: a node": f"{CONSOLE}/nodes/{cluster.nodes[0]}",
        "Console: a plan": f"{CONSOLE}/plans/{plan}",
        "Console: a slot": f"{CONSOLE}/slot?key=9000",
        "Console: the audit log": "/ui/audit",
    }
    for name, path in pages.items():
        yield name, partial(cluster.call, path), rest
    (cluster.directory / "cluster.toml").write_text(cluster.run("cluster", "export"))
    for command in [
        "status",
        "check",
        "node list",
        "shard list",
        "topology show",
        "slot show 9000",
        "plan list",
        "plan show PLAN",
        "rollout show PLAN",
        "audit list",
        "cluster export",
        "apply -f cluster.toml --dry-run",
    ]:
        yield f"CLI: `{command}`", partial(cluster.run, *command.replace("PLAN", plan).split()), rest
    backup = cluster.directory / "backup"
    yield "CLI: `snapshot save`", partial(cluster.run, "snapshot", "save", str(backup)), backup.unlink
    if cluster.driver == "redis":
        seed = ["--seed", cluster.nodes[0]]
        yield "CLI: `check --seed`", partial(cluster.run, "check", *seed), None
        preview = ["apply", *seed, "--state-dir=state", f"--drain={cluster.nodes[-1]}", "--dry-run"]
        yield "CLI: `apply --seed --dry-run`", partial(cluster.run, *preview), None


def list_offline_calls(cluster: Cluster) -> Iterator[Feature]:
    if cluster.driver != "none":
        return
    count = max(len(cluster.nodes) // 4, 1)
    compare = partial(cluster.run, "compare", f"--nodes={count}", f"--to={count + 1}")
    yield "CLI: `compare`, a quarter as many nodes", compare, None
