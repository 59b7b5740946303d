//! Client-side tests: HTTP retries, TLS, key hashing and the topology cache.

mod conformance;
mod forward;
mod http;
mod keyslot;
mod stop;
mod tls;
mod topology_cache;
mod topology_file;
