//! Who may do what, and on which clusters.

mod principal;
mod scope;

pub use principal::{Permission, Principal, Role};
pub use scope::ClusterScope;
