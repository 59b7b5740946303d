//! `--zones` and `--zone-pattern`: tell `cluster adopt` and `plan create --offline` the availability zone of each node,
//! which Redis does not report. The zones come from a file, or from a pattern for the host names.

use std::collections::BTreeMap;

use clap::Args;
use slotkeeper_core::domain::{Zone, ZonePattern, Zones};

use crate::error::CliError;
use crate::shared::csv_table;
use crate::term::input;
use crate::toml_file;

/// What a header may call the column of the hosts, in order of precedence.
const HOST_COLUMNS: [&str; 5] = ["host", "hostname", "address", "node", "server"];

#[derive(Args, Clone, Debug, Default)]
pub struct ZoneArgs {
    /// Node zones (- for stdin): HOST,ZONE lines or TOML "HOST" = "ZONE"; HOST may also be HOST:PORT or a node id
    #[arg(long, value_name = "FILE")]
    pub zones: Option<String>,
    /// Derive zones from host names, such as *.{zone}.example.com
    #[arg(long, value_name = "PATTERN")]
    pub zone_pattern: Option<ZonePattern>,
}

impl ZoneArgs {
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.zones.is_none() && self.zone_pattern.is_none()
    }

    pub fn read(&self) -> Result<Zones, CliError> {
        let named = match &self.zones {
            None => BTreeMap::new(),
            Some(file) => parse_zones(&input::read(file)?).map_err(|error| error.context(input::name(file)))?,
        };
        Ok(Zones { named, pattern: self.zone_pattern.clone() })
    }
}

/// Parses TOML if any line has `=` outside a comment, and `HOST,ZONE` lines otherwise.
fn parse_zones(text: &str) -> Result<BTreeMap<String, Zone>, CliError> {
    let is_toml = text.lines().any(|line| csv_table::split_comment(line).0.contains('='));
    if is_toml { parse_toml(text) } else { parse_csv(text).map_err(CliError::invalid) }
}

fn parse_toml(text: &str) -> Result<BTreeMap<String, Zone>, CliError> {
    let zones: BTreeMap<String, String> = toml_file::parse(text)
        .map_err(|error| CliError::invalid(format!("{error}; write \"HOST\" = \"ZONE\" or HOST,ZONE")))?;
    zones.into_iter().map(|(host, zone)| Ok((host, Zone::new(&zone)?))).collect()
}

fn parse_csv(text: &str) -> Result<BTreeMap<String, Zone>, String> {
    let mut zones = BTreeMap::new();
    let mut header = None;
    csv_table::read(text, |cells| {
        if let Some(columns) = find_columns(cells) {
            header = Some(columns);
            return Ok(());
        }
        let (host, zone) = match (header, cells) {
            (Some((host, zone)), _) if host.max(zone) < cells.len() => (cells[host], cells[zone]),
            (None, &[host, zone]) => (host, zone),
            _ => return Err("expected HOST,ZONE, or a header with the columns host and zone".to_owned()),
        };
        let zone = Zone::new(zone).map_err(|invalid| invalid.to_string())?;
        match zones.insert(host.to_owned(), zone) {
            Some(_) => Err("duplicate host".to_owned()),
            None => Ok(()),
        }
    })?;
    Ok(zones)
}

/// Returns the positions of the host and the zone, if `cells` is a header.
fn find_columns(cells: &[&str]) -> Option<(usize, usize)> {
    let find = |name: &str| cells.iter().position(|cell| cell.eq_ignore_ascii_case(name));
    Some((HOST_COLUMNS.into_iter().find_map(find)?, find("zone")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Vec<(String, String)>, String> {
        match parse_zones(text) {
            Ok(zones) => Ok(zones.into_iter().map(|(host, zone)| (host, zone.to_string())).collect()),
            Err(CliError::Exit(_, message)) => Err(message),
            Err(CliError::ClosedPipe) => unreachable!("nothing is written"),
        }
    }

    #[test]
    fn parses_csv_and_toml() {
        let expected = vec![("10.0.0.1".to_owned(), "eu-1".to_owned()), ("b.test:7001".to_owned(), "eu-2".to_owned())];
        for text in [
            "host,zone\r\n10.0.0.1,eu-1\r\nb.test:7001, eu-2\r\n",
            "\"Host\";\"Zone\"\n\"10.0.0.1\";\"eu-1\"\n\"b.test:7001\";\"eu-2\"\n",
            "# ours\nzone\tnode\tremark\neu-1\t10.0.0.1\told\neu-2\tb.test:7001\t\n",
            "# ours\n10.0.0.1,eu-1 # first\n\nb.test:7001,eu-2",
            "# ours\n\"10.0.0.1\" = \"eu-1\"\n\"b.test:7001\" = \"eu-2\"\n",
        ] {
            assert_eq!(read(text).unwrap(), expected, "{text}");
        }
        assert_eq!(read("").unwrap(), []);
    }

    #[test]
    fn errors_identify_the_invalid_line() {
        for (text, words) in [
            ("a,eu\nb", "line 2: expected HOST,ZONE"),
            ("a,eu\na,us", "line 2: duplicate host"),
            ("a,e u", "line 1: zone"),
            ("a = 1", "expected a string"),
            ("\"a\" = \"x\"\n\"a\" = \"y\"", "duplicate"),
            ("\"a\" = \"x y\"", "zone"),
        ] {
            let message = read(text).unwrap_err();
            assert!(message.contains(words), "{text:?}: {message}");
        }
    }
}
