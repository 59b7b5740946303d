//! Test keys of every data type, with and without a TTL. Their names include binary data, quotes and unusual hash tags.

use std::time::{Duration, SystemTime};

use crate::redis::resp::Reply;

/// A Redis data type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    String,
    List,
    Set,
    SortedSet,
    Hash,
    Stream,
}

/// A test key. Its name, type, TTL and values are derived from its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Key(pub u32);

/// A command and its arguments.
pub type Args = Vec<Vec<u8>>;

fn to_args(parts: &[&[u8]]) -> Args {
    parts.iter().map(|part| part.to_vec()).collect()
}

impl Key {
    pub fn kind(self) -> Kind {
        [Kind::String, Kind::List, Kind::Set, Kind::SortedSet, Kind::Hash, Kind::Stream][self.0 as usize % 6]
    }

    /// Some names share a hash tag and therefore a slot.
    pub fn name(self) -> Vec<u8> {
        let n = self.0;
        match n / 6 % 8 {
            0 => format!("key:{n}").into_bytes(),
            1 => format!("a key {{{n}}} with  spaces ").into_bytes(),
            2 => format!("{{}}empty-tag-{n}").into_bytes(),
            3 => [b"nul\0\0 ", n.to_string().as_bytes(), b" \xff\xfe\x80"].concat(),
            4 => format!("back\\slash\\n \"{n}\" 'quoted' $HOME *?[a-z]").into_bytes(),
            5 => format!("}}{{backwards-{n}").into_bytes(),
            6 => format!("{{user:{}}}.part:{n}", n / 480).into_bytes(),
            _ => format!("\r\n$5\r\n{n}\r\n").into_bytes(),
        }
    }

    /// Returns whether the key has a TTL. It expires long after the test.
    pub fn has_ttl(self) -> bool {
        self.0 / 48 % 3 == 1
    }

    /// Returns whether writers sometimes delete from the key. Such keys have no TTL.
    pub fn is_deletable(self) -> bool {
        self.0 / 6 % 5 == 2 && !self.has_ttl()
    }

    /// Builds a command that pops the oldest version of a list, or deletes a key of any other type.
    pub fn remove(self) -> Args {
        let command: &[u8] = if self.kind() == Kind::List { b"LPOP" } else { b"DEL" };
        to_args(&[command, &self.name()])
    }

    /// Builds a command that adds a version. Versions start at 1, and each is sent once.
    pub fn write(self, version: u32) -> Args {
        let (name, v) = (self.name(), version.to_string().into_bytes());
        match self.kind() {
            Kind::String => to_args(&[b"SET", &name, &[&v[..], b" ", &padding(self.0)].concat(), b"KEEPTTL"]),
            Kind::List => to_args(&[b"RPUSH", &name, &v]),
            Kind::Set => to_args(&[b"SADD", &name, &v]),
            Kind::SortedSet => to_args(&[b"ZADD", &name, &v, &v]),
            Kind::Hash => to_args(&[b"HSET", &name, &v, &padding(version)]),
            Kind::Stream => to_args(&[b"XADD", &name, &[&v[..], b"-1"].concat(), b"at", &v]),
        }
    }

    pub fn expire_at(self, expiry: SystemTime) -> Args {
        to_args(&[b"PEXPIREAT", &self.name(), millis(expiry).to_string().as_bytes()])
    }

    /// Builds a command that tests whether the key contains this version.
    pub fn lookup(self, version: u32) -> Args {
        let (name, v) = (self.name(), version.to_string().into_bytes());
        let id = [&v[..], b"-1"].concat();
        match self.kind() {
            Kind::String => to_args(&[b"GET", &name]),
            Kind::List => to_args(&[b"LPOS", &name, &v]),
            Kind::Set => to_args(&[b"SISMEMBER", &name, &v]),
            Kind::SortedSet => to_args(&[b"ZSCORE", &name, &v]),
            Kind::Hash => to_args(&[b"HGET", &name, &v]),
            Kind::Stream => to_args(&[b"XRANGE", &name, &id, &id]),
        }
    }

    /// Interprets the reply to [`Self::lookup`].
    pub fn parse_lookup(self, reply: &Reply) -> Lookup {
        match (self.kind(), reply) {
            (Kind::String, Reply::Bulk(bytes)) => Lookup::Latest(version_of_text(bytes)),
            (Kind::List, Reply::Number(_))
            | (Kind::Set, Reply::Number(1))
            | (Kind::SortedSet | Kind::Hash, Reply::Bulk(_)) => Lookup::Yes,
            (Kind::Stream, Reply::Array(entries)) if entries.len() == 1 => Lookup::Yes,
            _ => Lookup::No,
        }
    }

    /// Builds a command that reads the entire value.
    pub fn read(self) -> Args {
        let name = self.name();
        match self.kind() {
            Kind::String => to_args(&[b"GET", &name]),
            Kind::List => to_args(&[b"LRANGE", &name, b"0", b"-1"]),
            Kind::Set => to_args(&[b"SMEMBERS", &name]),
            Kind::SortedSet => to_args(&[b"ZRANGE", &name, b"0", b"-1"]),
            Kind::Hash => to_args(&[b"HGETALL", &name]),
            Kind::Stream => to_args(&[b"XRANGE", &name, b"-", b"+"]),
        }
    }

    /// Extracts the versions from the reply to [`Self::read`]. A string holds only its latest version.
    pub fn versions(self, reply: Reply) -> Result<Vec<u32>, String> {
        let number = |bytes: Vec<u8>| String::from_utf8(bytes).ok().and_then(|text| text.parse().ok());
        let all: Option<Vec<u32>> = match (self.kind(), reply) {
            (Kind::String, Reply::Nil) => Some(Vec::new()),
            (Kind::String, Reply::Bulk(bytes)) => {
                let intact = bytes.ends_with(&padding(self.0));
                intact.then(|| vec![version_of_text(&bytes)])
            }
            (Kind::List | Kind::Set | Kind::SortedSet, Reply::Array(items)) => {
                items.into_iter().map(|item| number(item.bytes())).collect()
            }
            (Kind::Hash, Reply::Array(items)) => items
                .chunks(2)
                .map(|pair| {
                    let version = number(pair[0].clone().bytes())?;
                    (pair[1] == Reply::Bulk(padding(version))).then_some(version)
                })
                .collect(),
            (Kind::Stream, Reply::Array(entries)) => entries
                .into_iter()
                .map(|entry| {
                    let [id, fields] = <[Reply; 2]>::try_from(entry.array()).ok()?;
                    let version = number(fields.array().pop()?.bytes())?;
                    (id.text() == format!("{version}-1")).then_some(version)
                })
                .collect(),
            (_, other) => return Err(format!("{other:?}")),
        };
        all.ok_or_else(|| "corrupt value".to_owned())
    }
}

/// Whether a key contains a version or, for a string, which version it holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    Yes,
    No,
    Latest(u32),
}

fn version_of_text(bytes: &[u8]) -> u32 {
    let digits: Vec<u8> = bytes.iter().copied().take_while(u8::is_ascii_digit).collect();
    String::from_utf8(digits).unwrap().parse().unwrap_or(0)
}

/// Returns deterministic binary filler for a value.
fn padding(seed: u32) -> Vec<u8> {
    (0..8 + seed % 40).map(|at| u8::try_from((seed.wrapping_mul(31) + at * 7) % 256).unwrap()).collect()
}

pub fn millis(time: SystemTime) -> u64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::ZERO);
    u64::try_from(since.as_millis()).unwrap()
}
