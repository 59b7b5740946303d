//! Parses the value of `--add`: the address of a new node, followed by options.
//!
//! The options give the node a name and a zone, make it the replica of a shard, or set the ID and the weight of its new
//! shard.

use std::str::FromStr;

use slotkeeper_core::domain::{DriverKind, Invalid, Weight};
use slotkeeper_core::wire::NodeSpec;

use crate::api::Api;
use crate::error::CliError;
use crate::shared::seed::SeedArg;
use crate::term::output::Output;

/// `SERVER[,weight=W][,name=N][,zone=Z][,shard=S][,replica-of=S]`, where `SERVER` is what `--seed` takes.
#[derive(Clone, Debug)]
pub struct AddArg {
    server: SeedArg,
    pub spec: NodeSpec,
    /// The value with a plain address, so that a suggested command shows no password.
    pub text: String,
}

impl FromStr for AddArg {
    type Err = CliError;

    fn from_str(text: &str) -> Result<Self, CliError> {
        // A password before the `@` may have commas.
        let host_start = text.rfind('@').unwrap_or(0);
        let end = text[host_start..].find(',').map_or(text.len(), |comma| host_start + comma);
        let server: SeedArg = text[..end].trim().parse().map_err(CliError::invalid)?;
        let spec = NodeSpec { address: Some(server.address.clone()), ..NodeSpec::default() };
        let spec = add_options(spec, text[end..].split(',').skip(1))?;
        let options: String = text[end..].split_whitespace().collect();
        Ok(Self { text: format!("{}{options}", server.address), server, spec })
    }
}

pub fn parse_additions(values: &[String]) -> Result<Vec<AddArg>, CliError> {
    values.iter().map(|text| text.parse().map_err(|error: CliError| error.context("--add"))).collect()
}

/// Checks the parts of `additions` whose meaning depends on the cluster.
pub fn check_additions(additions: &[AddArg], api: &Api, output: Output) -> Result<(), CliError> {
    if let Some(AddArg { server, .. }) = additions.iter().find(|added| added.server.is_bare_host)
        && api.call(api.cluster.show())?.driver != DriverKind::Redis
    {
        let host = server.address.host.as_str();
        return Err(CliError::invalid(format!("--add: {host} needs a port; only the driver redis has a default")));
    }
    if additions.iter().any(|added| added.server.password.is_some() || added.server.tls) {
        output.note("warning: --add uses the cluster's credentials and TLS settings, not the URL's");
    }
    Ok(())
}

fn add_options<'a>(mut spec: NodeSpec, parts: impl Iterator<Item = &'a str>) -> Result<NodeSpec, CliError> {
    for part in parts {
        let reject_duplicate =
            |set: bool| if set { Err(CliError::invalid(format!("{part}: duplicate option"))) } else { Ok(()) };
        let option = part.split_once('=').map(|(name, value)| (name.trim().to_ascii_lowercase(), value.trim()));
        match option.as_ref().map(|(name, value)| (name.as_str(), *value)) {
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

pub fn parse_optional<T: FromStr<Err = Invalid>>(text: Option<&str>) -> Result<Option<T>, CliError> {
    Ok(text.map(str::parse).transpose()?)
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::wire::ShardRef;

    use super::*;

    fn parse_spec(text: &str) -> Result<NodeSpec, CliError> {
        text.parse().map(|added: AddArg| added.spec)
    }

    #[test]
    fn server_is_written_as_for_seed_and_its_password_is_never_shown() {
        for (typed, shown) in [
            ("Redis-4", "redis-4:6379"),
            ("::1,Zone=B", "[::1]:6379,Zone=B"),
            ("rediss://ops:se,cret@h:7000/0, weight = 2", "h:7000,weight=2"),
        ] {
            let added: AddArg = typed.parse().unwrap();
            assert_eq!((added.text.as_str(), added.spec), (shown, parse_spec(shown).unwrap()));
        }
        assert_eq!(parse_spec("h,Zone=B").unwrap().zone.unwrap().as_str(), "B");
        for bad in ["redis://u:1,secret/@h", "secret@h", "redis://secret@h,x=1", "h:1,replica-of=redis://secret@g"] {
            assert!(!format!("{:?}", parse_spec(bad).unwrap_err()).contains("secret"), "{bad}");
        }
    }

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
            ["", "3", "host:0", "host:65536", "host:+1", "a b:1", "h:1,weight=-1", "h:1,x=2", "h:1,name=a,name=b"]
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
