"""Formats results as Markdown."""

from movers import RedisCli, Slotkeeper

BASELINE = RedisCli(pipeline=1000)


def format_cells(result, baseline):
    run, requests, writes = result.run, result.requests, result.writes
    latencies_ms = sorted(requests.latencies_ms)
    has_writes = writes.acknowledged or writes.failed
    return {
        "Mover": f"{result.mover}, {result.change}" if has_writes else str(result.mover),
        "Keys": f"{result.moved_keys:,}",
        "Time": f"{run.seconds:.1f} s" + ("" if run.is_complete else " (stopped)"),
        "Estimate": run.estimate,
        "Keys/s": f"{result.keys_per_second:,.0f}",
        "Against pipeline 1000": f"{result.keys_per_second / baseline.keys_per_second:.2f}" if baseline else "",
        "Keys per `MIGRATE`": f"{result.keys_per_migrate:,.1f}" if result.keys_per_migrate else "atomic",
        "Read from the servers": f"{result.reply_bytes / 1e6:.0f} MB",
        "Client p99": f"{latencies_ms[len(latencies_ms) * 99 // 100]:.1f} ms",
        "Client maximum": f"{latencies_ms[-1]:.0f} ms",
        "Failed requests": f"{requests.failed:,} of {len(latencies_ms):,}",
        "Open slots": f"{requests.slots * requests.failed / len(latencies_ms):.1f}",
        "Failed writes": f"{writes.failed:,} of {writes.failed + writes.acknowledged:,}" if has_writes else "",
        "Peak RSS": f"{run.peak_rss_kib / 1024:.0f} MiB" if isinstance(result.mover, Slotkeeper) else "",
    }


def format_table(results):
    """Returns a table with one row per result, without empty columns."""
    baseline = next((result for result in results if result.mover == BASELINE), None)
    rows = [format_cells(result, baseline) for result in results]
    columns = [column for column in rows[0] if any(row[column] for row in rows)]
    lines = [f"| {' | '.join(columns)} |", "|---|" + "--:|" * (len(columns) - 1)]
    lines += [f"| {' | '.join(row[column] for column in columns)} |" for row in rows]
    return "\n".join(lines)
