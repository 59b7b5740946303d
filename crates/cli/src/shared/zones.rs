//! `--zones` and `--zone-pattern`: tell `cluster adopt` and `plan create --offline` the availability zone of each node,
//! which Redis does not report. The zones come from a file, or from a pattern for the host names.

use std::collections::BTreeMap;

use clap::Args;
use slotkeeper_core::domain::{Zone, ZonePattern, Zones};

use crate::error::CliError;
use crate::term::input;
use crate::toml_file;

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
            Some(file) => parse_zones(&input::read_utf8(file)?).map_err(|error| error.context(file))?,
        };
        Ok(Zones { named, pattern: self.zone_pattern.clone() })
    }
}

/// Parses TOML if any line has `=` outside a comment, and `HOST,ZONE` lines otherwise.
fn parse_zones(text: &str) -> Result<BTreeMap<String, Zone>, CliError> {
    let text = text.trim_start_matches('\u{feff}');
    let is_toml = text.lines().any(|line| line.split('#').next().is_some_and(|line| line.contains('=')));
    if is_toml { parse_toml(text) } else { parse_csv(text) }
}

fn parse_toml(text: &str) -> Result<BTreeMap<String, Zone>, CliError> {
    let zones: BTreeMap<String, String> =
        toml_file::parse(text).map_err(|error| CliError::invalid(error.to_string()))?;
    zones.into_iter().map(|(host, zone)| Ok((host, Zone::new(&zone)?))).collect()
}

fn parse_csv(text: &str) -> Result<BTreeMap<String, Zone>, CliError> {
    let mut zones = BTreeMap::new();
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.split('#').next().unwrap_or_default().trim();
        let is_header = number == 1 && line.eq_ignore_ascii_case("host,zone");
        if line.is_empty() || is_header {
            continue;
        }
        let error = |message: &str| CliError::invalid(format!("line {number}: {message}"));
        let (host, zone) = line.split_once(',').ok_or_else(|| error("expected HOST,ZONE"))?;
        let zone = Zone::new(zone.trim()).map_err(|invalid| error(&invalid.to_string()))?;
        if zones.insert(host.trim().to_owned(), zone).is_some() {
            return Err(error("duplicate host"));
        }
    }
    Ok(zones)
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
            "\u{feff}# ours\n10.0.0.1,eu-1 # first\n\nb.test:7001,eu-2",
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
