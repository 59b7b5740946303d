//! Keeps the keys of a scan in a temporary file. A job that moves or copies the values of a cache server first lists
//! its keys with a [`KeyWriter`], and then works through them in batches with the [`KeyReader`].
//!
//! A job must read a memcached dump as fast as the server sends it: before 1.6.44, a slow reader can corrupt the dump
//! or crash the server. The keys of a large server would not fit in memory. The file has no name, so it ends with the
//! job.

use std::io::{self, SeekFrom};
use std::path::Path;

use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _, AsyncWriteExt as _, BufReader, BufWriter};

use super::server::ValueError;

const BUFFER_BYTES: usize = 64 << 10;

/// A list of keys that is being written.
pub(super) struct KeyWriter {
    file: BufWriter<File>,
    count: u64,
}

/// A list of keys that is being read.
pub(super) struct KeyReader {
    file: BufReader<File>,
    remaining: u64,
}

/// Keys that are sent in one pipeline.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Batch {
    pub keys: Vec<Vec<u8>>,
    /// The approximate size of the keys and their values.
    pub bytes: u64,
}

impl KeyWriter {
    pub fn create(directory: &Path) -> Result<Self, ValueError> {
        let file = tempfile::tempfile_in(directory).map_err(describe_error)?;
        Ok(Self { file: BufWriter::with_capacity(BUFFER_BYTES, File::from_std(file)), count: 0 })
    }

    /// Appends a key with the size of its value.
    pub async fn push(&mut self, key: &[u8], bytes: u64) -> Result<(), ValueError> {
        self.file.write_u64(bytes).await.map_err(describe_error)?;
        self.file.write_u64(key.len() as u64).await.map_err(describe_error)?;
        self.file.write_all(key).await.map_err(describe_error)?;
        self.count += 1;
        Ok(())
    }

    pub async fn finish(mut self) -> Result<KeyReader, ValueError> {
        self.file.flush().await.map_err(describe_error)?;
        let mut file = self.file.into_inner();
        file.seek(SeekFrom::Start(0)).await.map_err(describe_error)?;
        Ok(KeyReader { file: BufReader::with_capacity(BUFFER_BYTES, file), remaining: self.count })
    }
}

impl KeyReader {
    /// Reads keys until one of the limits is reached. The last key may take the batch above `bytes_max`. Returns `None`
    /// at the end of the list.
    pub async fn read_batch(&mut self, keys_max: usize, bytes_max: u64) -> Result<Option<Batch>, ValueError> {
        let mut batch = Batch::default();
        while self.remaining > 0 && batch.keys.len() < keys_max && batch.bytes < bytes_max {
            batch.bytes += self.file.read_u64().await.map_err(describe_error)?;
            let length = self.file.read_u64().await.map_err(describe_error)?;
            let mut key = vec![0; usize::try_from(length).expect("the key was in memory when it was written")];
            self.file.read_exact(&mut key).await.map_err(describe_error)?;
            batch.keys.push(key);
            self.remaining -= 1;
        }
        Ok(if batch.keys.is_empty() { None } else { Some(batch) })
    }
}

#[expect(clippy::needless_pass_by_value, reason = "`map_err` passes the error by value")]
fn describe_error(error: io::Error) -> ValueError {
    ValueError::Refused(format!("the leader cannot keep the list of keys in its data directory: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn batches_end_at_either_limit() {
        let directory = tempfile::tempdir().unwrap();
        let mut writer = KeyWriter::create(directory.path()).unwrap();
        for (key, bytes) in [("a", 1), ("b\n", 1), ("", 100), ("d", 1)] {
            writer.push(key.as_bytes(), bytes).await.unwrap();
        }
        let mut reader = writer.finish().await.unwrap();
        for (keys, bytes) in [(&["a", "b\n"][..], 2), (&[""], 100), (&["d"], 1)] {
            let keys = keys.iter().map(|key| key.as_bytes().to_vec()).collect();
            assert_eq!(reader.read_batch(2, 50).await.unwrap(), Some(Batch { keys, bytes }));
        }
        assert_eq!(reader.read_batch(2, 50).await.unwrap(), None);
        assert_eq!(directory.path().read_dir().unwrap().count(), 0);
    }
}
