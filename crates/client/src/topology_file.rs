//! Reads and writes the file in which a client keeps a cluster's topology, so that it can start while the controllers
//! are down. `docs/reference/client-protocol.md` specifies the format.
//!
//! The file is one JSON object. Its first line is `{"sha256":"…",`, with the checksum of everything after that line. A
//! client never accepts an older version, so one damaged digit in the version could otherwise stop its updates.

use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::path::Path;

use sha2::{Digest as _, Sha256};
use slotkeeper_core::domain::Topology;
use slotkeeper_core::wire::TopologyBody;

/// Reads a file that [`write_topology_file`] or another client wrote.
///
/// # Errors
/// Returns the I/O error, or [`io::ErrorKind::InvalidData`] if the checksum or the topology is invalid.
pub fn read_topology_file(path: &Path) -> io::Result<Topology> {
    let invalid = |reason: String| io::Error::new(io::ErrorKind::InvalidData, reason);
    let text = std::fs::read_to_string(path)?;
    let is_intact = text.split_once('\n').is_some_and(|(first_line, rest)| first_line == checksum_line(rest));
    if !is_intact {
        return Err(invalid("the checksum is missing or does not match".to_owned()));
    }
    let body: TopologyBody = serde_json::from_str(&text).map_err(|error| invalid(error.to_string()))?;
    Topology::try_from(body).map_err(|error| invalid(error.to_string()))
}

/// Replaces the file atomically with the topology as JSON. An additional `sha256` field lets readers detect damage.
///
/// # Errors
/// Returns the I/O error, for example if the directory does not exist. The previous file is then unchanged.
pub fn write_topology_file(path: &Path, topology: &Topology) -> io::Result<()> {
    let json = serde_json::to_string(&TopologyBody::from(topology))? + "\n";
    // Drop the JSON's opening `{`, because the file's first line, `{"sha256":"…",`, already opens the object.
    let rest = &json[1..];
    // Create the temporary file with normal permissions instead of `tempfile`'s default of 0600, so that programs
    // running as other users can read the topology.
    let mut file = tempfile::Builder::new()
        .make_in(path.parent().unwrap_or(path), |temporary| std::fs::File::create_new(temporary))?;
    write!(file, "{}\n{rest}", checksum_line(rest))?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}

/// Returns the first line of a file that continues with `rest`, without the newline.
fn checksum_line(rest: &str) -> String {
    let mut line = String::from("{\"sha256\":\"");
    for byte in Sha256::digest(rest) {
        let _ = write!(line, "{byte:02x}");
    }
    line + "\","
}
