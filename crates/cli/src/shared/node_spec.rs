//! Parses the value of `--add`: the address of a new node, followed by options.
//!
//! The options give the node a name and a zone, make it the replica of a shard, or set the ID and the weight of its new
//! shard.

use slotkeeper_core::domain::{Address, Invalid, Weight};
use slotkeeper_core::wire::NodeSpec;

use crate::error::CliError;

/// Parses `HOST:PORT[,weight=W][,name=N][,zone=Z][,shard=S][,replica-of=S]`.
pub fn parse_spec(text: &str) -> Result<NodeSpec, CliError> {
    let mut parts = text.split(',');
    let address: Address = parts.next().unwrap_or_default().parse()?;
    let mut spec = NodeSpec { address: Some(address), ..NodeSpec::default() };
    for part in parts {
        let reject_duplicate =
            |set: bool| if set { Err(CliError::invalid(format!("{part}: duplicate option"))) } else { Ok(()) };
        match part.split_once('=') {
            Some(("name", value)) => {
                reject_duplicate(spec.name.is_some())?;
                spec.name = parse_optional(Some(value))?;
            }
            Some(("zone", value)) => {
                reject_duplicate(spec.zone.is_some())?;
                spec.zone = parse_optional(Some(value))?;
            }
            Some(("weight", value)) => {
                reject_duplicate(spec.weight.is_some())?;
                spec.weight = Some(parse_weight(value)?);
            }
            Some(("shard", value)) => {
                reject_duplicate(spec.shard.is_some())?;
                spec.shard = parse_optional(Some(value))?;
            }
            Some(("replica-of", value)) => {
                reject_duplicate(spec.replica_of.is_some())?;
                spec.replica_of = Some(value.to_owned().try_into()?);
            }
            _ => {
                return Err(CliError::invalid(format!(
                    "invalid option {part:?}: expected name=, zone=, weight=, shard= or replica-of="
                )));
            }
        }
    }
    // Reject the options that do not fit together. The argument is a prefix for the field names in the error.
    spec.validate("").map_err(|error| CliError::invalid(error.to_string()))?;
    Ok(spec)
}

pub fn parse_weight(text: &str) -> Result<Weight, CliError> {
    // `parse` alone would also accept a leading `+`.
    let number = text.bytes().all(|b| b.is_ascii_digit()).then(|| text.parse().ok()).flatten();
    number
        .and_then(|number| Weight::new(number).ok())
        .ok_or_else(|| CliError::invalid(format!("invalid weight {text:?}: expected an integer in 0..=10000")))
}

pub fn parse_optional<T: std::str::FromStr<Err = Invalid>>(text: Option<&str>) -> Result<Option<T>, CliError> {
    Ok(text.map(str::parse).transpose()?)
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::wire::ShardRef;

    use super::*;

    #[test]
    fn node_spec_parses_address_and_options() {
        let node = parse_spec("10.0.0.5:6379,weight=2,name=n5,zone=eu-1").unwrap();
        assert_eq!(
            (node.address("").unwrap().to_string(), node.weight.unwrap().get()),
            ("10.0.0.5:6379".to_owned(), 2)
        );
        assert_eq!(parse_spec("[::1]:6379").unwrap().address("").unwrap().host.as_str(), "::1");
        assert_eq!(parse_spec("::1:6379").unwrap().address("").unwrap().host.as_str(), "::1");
        for bad in
            ["", "host", "host:0", "host:65536", "host:+1", "a b:1", "h:1,weight=-1", "h:1,x=2", "h:1,name=a,name=b"]
        {
            assert!(parse_spec(bad).is_err(), "{bad}");
        }
        assert!(parse_spec("h:1,replica-of=a,weight=2").is_err());
    }

    #[test]
    fn replica_of_accepts_a_shard_or_an_address() {
        let replica_of = |label: &str| match parse_spec(&format!("h:1,replica-of={label}")).unwrap().replica_of.unwrap()
        {
            ShardRef::Id(shard) => (Some(shard.to_string()), None),
            ShardRef::Address(address) => (None, Some(address.to_string())),
        };
        assert_eq!(replica_of("s-1"), (Some("s-1".to_owned()), None));
        assert_eq!(replica_of("10.0.0.5:6379"), (None, Some("10.0.0.5:6379".to_owned())));
        assert_eq!(replica_of("::1:6379"), (None, Some("[::1]:6379".to_owned())));
        for bad in ["h:1,replica-of=b:0", "h:1,replica-of=b:1,weight=2", "h:1,replica-of=b:1,replica-of=c"] {
            assert!(parse_spec(bad).is_err(), "{bad}");
        }
    }
}
