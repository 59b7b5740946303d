//! Client-side tests: HTTP retries, TLS, key hashing and the topology cache.

#[cfg(feature = "server")]
mod conformance;
#[cfg(feature = "server")]
mod http;
mod keyslot;
#[cfg(feature = "server")]
mod tls;
#[cfg(feature = "server")]
mod topology_cache;
#[cfg(feature = "server")]
mod topology_file;
