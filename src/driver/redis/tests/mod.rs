//! The driver against real servers.

mod astray;
mod away;
mod binaries;
mod crashes;
mod epochs;
mod far;
mod fenced;
mod fixture;
mod half;
mod held;
mod home;
mod late;
mod link;
mod method;
mod moves;
mod never;
mod refusals;
mod repairs;
mod replies;
mod roles;
mod still;
mod tasks;
mod themselves;
mod third;
mod untrusted;
