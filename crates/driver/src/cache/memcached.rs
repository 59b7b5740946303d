//! Implements [`CacheServer`] for memcached, so that the leader can move and copy the values of a cache.
//!
//! It uses the meta commands from `doc/protocol.txt` in the memcached source: `mg` (get), `ms` (set) and `md` (delete).
//! Their flags `c` and `C` read and require a value's CAS number, which is called its *version* here. Further flags are
//! `v` (value), `f` and `F` (client flags), `t` and `T` (TTL), and `u` (do not count the read as a use). Keys are
//! listed with `lru_crawler metadump`, whose output is called a dump.
//!
//! No error quotes a reply. An API user could otherwise register any service as a node, and read its responses.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::Duration;

use percent_encoding::percent_decode;
use slotkeeper_core::domain::{Address, CacheProcess, Version as TopologyVersion};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use super::marker::parse_marker;
use super::server::{
    CALL_TIMEOUT, CacheServer, Item, KeySink, LOCK_TTL, Storage, VALUE_BYTES_MAX, ValueError, Version, limit_time,
};
use crate::redis::{RedisSettings, tcp};

/// The first release with the present syntax of the meta commands.
const RELEASE_MIN: [u32; 3] = [1, 6, 10];
/// Earlier releases hold a lock of the hash table while they wait for the reader of a dump. A leader that hangs would
/// then block the server's clients.
const HASH_DUMP_RELEASE_MIN: [u32; 3] = [1, 6, 19];
/// memcached interprets a TTL above this as a Unix time.
const RELATIVE_TTL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
/// memcached reads an expiry as a signed 32-bit number. It confirms a value with a later one, and drops it at once.
const EXPIRY_MAX: u64 = (1 << 31) - 1;
/// Each lost race means that a client has raised the marker, so the next attempt usually finds nothing to do.
const MARKER_ATTEMPTS_MAX: usize = 8;
const LINE_BYTES_MAX: u64 = 4096;
const STATS_MAX: usize = 1000;
const READ_BUFFER_BYTES: usize = 64 << 10;
/// A server runs one crawl at a time, and crawls for expired values by itself.
const CRAWLER_WAIT_MAX: Duration = Duration::from_secs(120);
const CRAWLER_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The longest silence within a dump.
const DUMP_TIMEOUT: Duration = Duration::from_secs(15);

/// The flag of `ms` that stores a value only if its key does not exist.
const IF_ABSENT: &str = "ME";

// The reply codes of the meta commands.
const DONE: &[u8] = b"HD";
const MISS: &[u8] = b"EN";
const NOT_STORED: &[u8] = b"NS";
const NOT_FOUND: &[u8] = b"NF";
const VERSION_DIFFERS: &[u8] = b"EX";

/// A connection to one memcached server.
pub(super) struct Memcached {
    address: Address,
    stream: BufReader<TcpStream>,
    /// The last line that was read, without its line break.
    line: Vec<u8>,
    release: [u32; 3],
    /// The Unix time on the server's clock when it last sent its statistics.
    server_time_secs: u64,
    server_time_read_at: Instant,
}

type Stats = BTreeMap<String, String>;

impl CacheServer for Memcached {
    async fn connect(settings: &RedisSettings, address: &Address, _database: u32) -> Result<Self, ValueError> {
        let mut server = limit_time(address, CALL_TIMEOUT, Self::open(settings, address)).await?;
        let stats = server.read_stats().await?;
        server.release = stats.get("version").map(|text| parse_release(text)).unwrap_or_default();
        if server.release < RELEASE_MIN {
            return Err(server.refuse("is older than memcached 1.6.10"));
        }
        Ok(server)
    }

    async fn list_databases(&mut self) -> Result<Vec<u32>, ValueError> {
        Ok(vec![0])
    }

    async fn scan(&mut self, sink: &mut impl KeySink) -> Result<(), ValueError> {
        self.begin_dump(sink).await?;
        // The crawler has no items to walk.
        if self.line.starts_with(b"NOTSTARTED") {
            return Ok(());
        }
        // The dump is read to its end even after a stop, because servers before 1.6.44 mishandle a reader that leaves.
        while self.line != b"END" {
            let Some((key, bytes)) = parse_dump_line(&self.line) else {
                return Err(self.refuse("refuses to list its keys; `-X` and `-o no_lru_crawler` turn that off"));
            };
            // Only the binary protocol can name other keys, and the cache protocol does not use it.
            let is_text = key.iter().all(|byte| !matches!(byte, b' ' | b'\r' | b'\n' | 0));
            if is_text && sink.wants(&key) {
                sink.push(&key, bytes).await?;
            }
            self.read_line(DUMP_TIMEOUT).await?;
        }
        Ok(())
    }

    async fn read_process(&mut self) -> Result<CacheProcess, ValueError> {
        let stats = self.read_stats().await?;
        name_process(&stats).map(CacheProcess::Memcached).ok_or_else(|| self.invalid_reply("stats"))
    }

    async fn raise_marker(
        &mut self,
        key: &[u8],
        version: TopologyVersion,
    ) -> Result<Option<TopologyVersion>, ValueError> {
        let marker = Item::new(version.to_string().into_bytes(), None);
        for _ in 0..MARKER_ATTEMPTS_MAX {
            let old = self.read(&[key]).await?.pop().flatten();
            let found = old.as_ref().and_then(|old| parse_marker(&old.data));
            if found >= Some(version) {
                return Ok(found);
            }
            let results = match &old {
                Some(old) => self.replace(&[(key, &marker, old.version)]).await?,
                None => self.add(&[(key, &marker)]).await?,
            };
            match results[0] {
                Storage::Stored(_) => return Ok(found),
                Storage::Superseded => {}
                Storage::Rejected(_) => {
                    // A full server that does not evict has room only in the place of the old marker.
                    let Some(old) = old else { return Err(self.refuse("has no room for the version marker")) };
                    self.delete(&[(key, old.version)]).await?;
                }
            }
        }
        Err(ValueError::Unavailable(format!("the version marker on {} keeps changing", self.address)))
    }

    async fn lock(&mut self, locks: &[&[u8]]) -> Result<Vec<Option<Version>>, ValueError> {
        // A move lock is stored only if it is absent, and expires by itself. The result is `None` for a lock that a
        // client already has.
        let holder = Item::new(b"1".to_vec(), Some(LOCK_TTL));
        let items: Vec<(&[u8], &Item)> = locks.iter().map(|lock| (*lock, &holder)).collect();
        let mut versions = Vec::new();
        for storage in self.add(&items).await? {
            versions.push(match storage {
                Storage::Stored(version) => Some(version),
                Storage::Superseded => None,
                Storage::Rejected(_) => return Err(self.refuse("has no room for a move lock")),
            });
        }
        Ok(versions)
    }

    async fn read(&mut self, keys: &[&[u8]]) -> Result<Vec<Option<Item>>, ValueError> {
        // With `u`, the read does not count as a use of the value.
        self.send(&format_reads(keys, "v f t c u")).await?;
        let mut items = Vec::new();
        for _ in keys {
            self.read_line(CALL_TIMEOUT).await?;
            items.push(if self.line == MISS { None } else { Some(self.read_item().await?) });
        }
        Ok(items)
    }

    async fn add(&mut self, items: &[(&[u8], &Item)]) -> Result<Vec<Storage>, ValueError> {
        let mut request = Vec::new();
        for (key, item) in items {
            self.format_store(&mut request, key, item, item.ttl, IF_ABSENT);
        }
        self.store(&request, items.len()).await
    }

    async fn delete(&mut self, keys: &[(&[u8], Version)]) -> Result<Vec<bool>, ValueError> {
        let mut request = Vec::new();
        for (key, version) in keys {
            request.extend_from_slice(b"md ");
            request.extend_from_slice(key);
            _ = write!(request, " C{version}\r\n");
        }
        self.send(&request).await?;
        let mut deleted = Vec::new();
        for _ in keys {
            self.read_line(CALL_TIMEOUT).await?;
            deleted.push(match self.line.as_slice() {
                DONE => true,
                NOT_FOUND | VERSION_DIFFERS => false,
                _ => return Err(self.invalid_reply("md")),
            });
        }
        Ok(deleted)
    }
}

impl Memcached {
    /// Returns the version of each key that exists.
    pub async fn read_versions(&mut self, keys: &[&[u8]]) -> Result<Vec<Option<Version>>, ValueError> {
        self.send(&format_reads(keys, "c u")).await?;
        let mut versions = Vec::new();
        for _ in keys {
            self.read_line(CALL_TIMEOUT).await?;
            versions.push(if self.line == MISS { None } else { Some(self.parse_version("mg")?) });
        }
        Ok(versions)
    }

    /// Returns how many values the server has evicted since it started.
    pub async fn count_evictions(&mut self) -> Result<u64, ValueError> {
        let stats = self.read_stats().await?;
        find_number(&stats, "evictions").ok_or_else(|| self.invalid_reply("stats"))
    }

    /// Like [`CacheServer::add`], but no value lives longer than `ttl_max`.
    pub async fn add_briefly(
        &mut self,
        items: &[(&[u8], &Item)],
        ttl_max: Duration,
    ) -> Result<Vec<Storage>, ValueError> {
        let mut request = Vec::new();
        for (key, item) in items {
            let ttl = item.ttl.map_or(ttl_max, |ttl| ttl.min(ttl_max));
            self.format_store(&mut request, key, item, Some(ttl), IF_ABSENT);
        }
        self.store(&request, items.len()).await
    }

    /// Replaces the values that still have the given versions.
    pub async fn replace(&mut self, items: &[(&[u8], &Item, Version)]) -> Result<Vec<Storage>, ValueError> {
        let mut request = Vec::new();
        for (key, item, version) in items {
            self.format_store(&mut request, key, item, item.ttl, &format!("C{version}"));
        }
        self.store(&request, items.len()).await
    }

    /// Connects without checking the server's release.
    pub async fn open(settings: &RedisSettings, address: &Address) -> Result<Self, ValueError> {
        let connected = tcp::connect(&settings.networks, &address.host, address.port).await;
        let (stream, _) = connected.map_err(|error| ValueError::Unavailable(error.to_string()))?;
        // A failure only makes the last segment of a pipeline wait.
        _ = stream.set_nodelay(true);
        Ok(Self {
            address: address.clone(),
            stream: BufReader::with_capacity(READ_BUFFER_BYTES, stream),
            line: Vec::new(),
            release: [0; 3],
            server_time_secs: 0,
            server_time_read_at: Instant::now(),
        })
    }

    async fn send(&mut self, request: &[u8]) -> Result<(), ValueError> {
        let address = self.address.clone();
        let write = async { self.stream.write_all(request).await.map_err(|error| self.describe_io_error(&error)) };
        limit_time(&address, CALL_TIMEOUT, write).await
    }

    async fn read_line(&mut self, limit: Duration) -> Result<(), ValueError> {
        self.line.clear();
        let mut reader = (&mut self.stream).take(LINE_BYTES_MAX);
        let read = async { Ok(reader.read_until(b'\n', &mut self.line).await) };
        let result = limit_time(&self.address, limit, read).await?;
        result.map_err(|error| self.describe_io_error(&error))?;
        if self.line.last() != Some(&b'\n') {
            return Err(ValueError::Unavailable(format!("{} closed the connection", self.address)));
        }
        self.line.truncate(self.line.trim_ascii_end().len());
        Ok(())
    }

    async fn read_stats(&mut self) -> Result<Stats, ValueError> {
        self.send(b"stats\r\n").await?;
        let mut stats = Stats::new();
        for _ in 0..STATS_MAX {
            self.read_line(CALL_TIMEOUT).await?;
            if self.line == b"END" {
                self.server_time_secs = find_number(&stats, "time").unwrap_or(0);
                self.server_time_read_at = Instant::now();
                return Ok(stats);
            }
            let text = String::from_utf8_lossy(&self.line);
            let Some((name, value)) = text.strip_prefix("STAT ").and_then(|rest| rest.split_once(' ')) else { break };
            stats.insert(name.to_owned(), value.to_owned());
        }
        Err(self.invalid_reply("stats"))
    }

    /// Begins a dump, and reads its first line.
    async fn begin_dump(&mut self, sink: &impl KeySink) -> Result<(), ValueError> {
        // The walk of the hash table finds every key. That of the LRU lists misses keys that change their list
        // meanwhile.
        let order = if self.release >= HASH_DUMP_RELEASE_MIN { "hash" } else { "all" };
        let started = Instant::now();
        loop {
            let is_last = started.elapsed() >= CRAWLER_WAIT_MAX;
            self.send(format!("lru_crawler metadump {order}\r\n").as_bytes()).await?;
            self.read_line(DUMP_TIMEOUT).await?;
            // Newer releases confirm the command.
            if self.line == b"OK" {
                self.read_line(DUMP_TIMEOUT).await?;
            }
            // A server whose hash table is growing reports that it is locked.
            let is_crawler_busy = self.line.starts_with(b"BUSY") || self.line.starts_with(b"ERROR locked");
            if !is_crawler_busy {
                return Ok(());
            }
            if sink.is_stopped() {
                return Err(ValueError::Stopped);
            }
            if is_last {
                return Err(self.refuse("cannot list its keys, because its LRU crawler stays busy"));
            }
            sleep(CRAWLER_POLL_INTERVAL).await;
        }
    }

    /// Appends an `ms` command to `request`. `condition` is [`IF_ABSENT`], or `C` with a required version.
    fn format_store(&self, request: &mut Vec<u8>, key: &[u8], item: &Item, ttl: Option<Duration>, condition: &str) {
        let expiry = format_expiry(ttl, self.server_time_secs + self.server_time_read_at.elapsed().as_secs());
        request.extend_from_slice(b"ms ");
        request.extend_from_slice(key);
        _ = write!(request, " {} T{expiry} F{} c {condition}\r\n", item.data.len(), item.flags);
        request.extend_from_slice(&item.data);
        request.extend_from_slice(b"\r\n");
    }

    /// Sends a `request` of `count` `ms` commands, and returns the result of each.
    async fn store(&mut self, request: &[u8], count: usize) -> Result<Vec<Storage>, ValueError> {
        self.send(request).await?;
        let mut results = Vec::new();
        for _ in 0..count {
            self.read_line(CALL_TIMEOUT).await?;
            results.push(match self.line.get(..2) {
                Some(DONE) => Storage::Stored(self.parse_version("ms")?),
                Some(NOT_STORED | VERSION_DIFFERS | NOT_FOUND) => Storage::Superseded,
                _ if self.line.starts_with(b"SERVER_ERROR object too large") => Storage::Rejected("it is too large"),
                _ if self.line.starts_with(b"SERVER_ERROR") => Storage::Rejected("the server has no room for it"),
                _ => return Err(self.invalid_reply("ms")),
            });
        }
        Ok(results)
    }

    fn parse_version(&self, command: &str) -> Result<Version, ValueError> {
        match find_flag(&self.line, b'c') {
            Some(0) => Err(self.refuse("has CAS turned off, so the controller could overwrite a newer value")),
            Some(version) => Ok(version),
            None => Err(self.invalid_reply(command)),
        }
    }

    /// Reads the value that follows a line such as `VA 3 f0 t-1 c7`.
    async fn read_item(&mut self) -> Result<Item, ValueError> {
        let version = self.parse_version("mg")?;
        let size =
            self.line.strip_prefix(b"VA ").and_then(|rest| parse_number(rest.split(|byte| *byte == b' ').next()?));
        let fields = (size, find_flag(&self.line, b'f'), find_flag::<i64>(&self.line, b't'));
        let (Some(size), Some(flags), Some(ttl_seconds)) = fields else { return Err(self.invalid_reply("mg")) };
        let size: usize = size;
        if size as u64 > VALUE_BYTES_MAX {
            return Err(ValueError::Unavailable(format!("a value on {} has grown since the scan", self.address)));
        }
        let mut data = vec![0; size + b"\r\n".len()];
        let read = async { Ok(self.stream.read_exact(&mut data).await) };
        let result = limit_time(&self.address, CALL_TIMEOUT, read).await?;
        result.map_err(|error| self.describe_io_error(&error))?;
        data.truncate(size);
        Ok(Item { data, is_dump: false, flags, ttl: parse_ttl(ttl_seconds), idle_seconds: None, version })
    }

    fn describe_io_error(&self, error: &std::io::Error) -> ValueError {
        ValueError::Unavailable(format!("the connection to {} failed: {error}", self.address))
    }

    fn refuse(&self, reason: &str) -> ValueError {
        ValueError::Refused(format!("{} {reason}", self.address))
    }

    fn invalid_reply(&self, command: &str) -> ValueError {
        self.refuse(&format!("sent an unexpected reply to `{command}`"))
    }
}

fn format_reads(keys: &[&[u8]], flags: &str) -> Vec<u8> {
    let mut request = Vec::new();
    for key in keys {
        request.extend_from_slice(b"mg ");
        request.extend_from_slice(key);
        _ = write!(request, " {flags}\r\n");
    }
    request
}

/// Returns the process ID and the start time of a server.
fn name_process(stats: &Stats) -> Option<String> {
    // Both figures come from one reading of the server's own clock, so their difference is constant.
    let started_at = find_number(stats, "time")?.checked_sub(find_number(stats, "uptime")?)?;
    Some(format!("{}-{started_at}", find_number(stats, "pid")?))
}

/// Converts the flag `t` of a reply, which is -1 for a value that does not expire. The server subtracts unsigned
/// numbers, so a value that has expired during the command can show a TTL that no value can have.
fn parse_ttl(seconds: i64) -> Option<Duration> {
    match u64::try_from(seconds) {
        Ok(seconds) if seconds <= EXPIRY_MAX => Some(Duration::from_secs(seconds)),
        _ if seconds == -1 => None,
        _ => Some(Duration::ZERO),
    }
}

/// Returns the flag `T` for a server whose clock shows `unix_time`. The value 0 means that the value does not expire.
fn format_expiry(ttl: Option<Duration>, unix_time: u64) -> u64 {
    match ttl {
        None => 0,
        Some(ttl) if ttl > RELATIVE_TTL_MAX => unix_time.saturating_add(ttl.as_secs()).min(EXPIRY_MAX),
        Some(ttl) => ttl.as_secs().max(1),
    }
}

/// Returns the key and the size in bytes from a line such as `key=user%3A7 exp=-1 cas=2 size=68`.
fn parse_dump_line(line: &[u8]) -> Option<(Vec<u8>, u64)> {
    let mut fields = line.split(|byte| *byte == b' ');
    let key = percent_decode(fields.next()?.strip_prefix(b"key=")?).collect();
    let size = fields.find_map(|field| field.strip_prefix(b"size="))?;
    Some((key, parse_number(size)?))
}

fn parse_release(text: &str) -> [u32; 3] {
    let mut release = [0; 3];
    for (number, digits) in release.iter_mut().zip(text.split(|letter: char| !letter.is_ascii_digit())) {
        *number = digits.parse().unwrap_or(0);
    }
    release
}

/// Returns the number that follows the letter `flag` in a reply.
fn find_flag<T: std::str::FromStr>(line: &[u8], flag: u8) -> Option<T> {
    let mut words = line.split(|byte| *byte == b' ').skip(1);
    parse_number(words.find_map(|word| word.strip_prefix(&[flag]))?)
}

fn find_number(stats: &Stats, name: &str) -> Option<u64> {
    stats.get(name)?.parse().ok()
}

fn parse_number<T: std::str::FromStr>(digits: &[u8]) -> Option<T> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_ttl_never_becomes_endless_or_a_time_in_the_past() {
        const NOW: u64 = 1_800_000_000;
        for (remaining, expected) in [(-1, 0), (0, 1), (-2, 1), (2_592_000, 2_592_000), (2_592_001, NOW + 2_592_001)] {
            assert_eq!(format_expiry(parse_ttl(remaining), NOW), expected, "{remaining}");
        }
    }

    #[test]
    fn expiry_stays_within_what_memcached_accepts() {
        // The target's clock is a second ahead of that of the source.
        assert_eq!(format_expiry(parse_ttl(2_147_483_647 - 1_800_000_000), 1_800_000_001), 2_147_483_647);
        assert_eq!(format_expiry(parse_ttl(4_294_967_295), 1_800_000_000), 1);
    }

    #[test]
    fn dump_lines_and_releases_are_parsed() {
        let line = b"key=17%3Aa%25%FF exp=-1 la=1798970000 cas=2 fetch=no cls=1 size=68 flags=0";
        assert_eq!(parse_dump_line(line), Some((b"17:a%\xff".to_vec(), 68)));
        assert_eq!(parse_dump_line(b"ERROR metadump not allowed"), None);
        assert_eq!(parse_release("1.6.18"), [1, 6, 18]);
        assert_eq!(parse_release("1.6.21-elasticache"), [1, 6, 21]);
        assert_eq!(parse_release("mcrouter"), [0, 0, 0]);
    }
}
