//! Interprets what a replica without a replication link and its primary report.

use std::collections::BTreeMap;

use super::conn::reply::field;

/// The settings that [`can_be_elected`] needs, under the names that every supported server accepts.
pub(super) const ELECTION_SETTINGS: [&str; 4] =
    ["cluster-slave-no-failover", "cluster-slave-validity-factor", "cluster-node-timeout", "repl-ping-slave-period"];

/// Returns whether a replica would stand for election if its primary failed now. `info` is its `INFO replication`. What
/// cannot be read counts in favor. See `clusterHandleSlaveFailover` in Redis 7.0.
pub(super) fn can_be_elected(info: &str, settings: &BTreeMap<&str, String>) -> bool {
    let [no_failover, factor, node_timeout_ms, ping_period_s] = ELECTION_SETTINGS.map(|name| settings.get(name));
    if no_failover.is_some_and(|value| value == "yes") {
        return false;
    }
    let number = |value: Option<&String>| value?.parse::<i64>().ok();
    let is_outdated = || {
        let down_s: i64 = field(info, "master_link_down_since_seconds")?.parse().ok()?;
        let factor = number(factor).filter(|factor| *factor > 0)?;
        let timeouts_s = number(node_timeout_ms)?.checked_mul(factor.checked_add(1)?)? / 1000;
        // The server reports -1 if the link was never up.
        Some(down_s < 0 || down_s > timeouts_s.checked_add(number(ping_period_s)?)?)
    };
    is_outdated() != Some(true)
}

/// Returns whether the `INFO replication` of a primary lists a replica that waits for or receives a full copy.
///
/// Until the snapshot begins, that replica reports only that its link is down. The primary's list cannot be matched to
/// a node, because address translation changes both the IP address and the port.
pub(super) fn serves_full_sync(info: &str) -> bool {
    info.lines().any(|line| line.starts_with("slave") && line.contains(",state=") && !line.contains(",state=online"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_stands_for_election_unless_it_is_known_not_to() {
        let defaults = ["no", "10", "15000", "10"];
        // redis.conf gives the limit as 15 s * 10 + 10 s. The server first subtracts one node timeout from the age.
        for (down_s, values, expected) in [
            ("175", &defaults[..], true),
            ("176", &defaults, false),
            ("-1", &defaults, false),
            ("", &defaults, true),
            ("-1", &["no", "0", "15000", "10"], true),
            ("-1", &[], true),
            ("1", &["yes"], false),
        ] {
            let info = format!("master_link_down_since_seconds:{down_s}\r\n");
            let settings = ELECTION_SETTINGS.into_iter().zip(values.iter().map(ToString::to_string)).collect();
            assert_eq!(can_be_elected(&info, &settings), expected, "{down_s} {values:?}");
        }
    }
}
