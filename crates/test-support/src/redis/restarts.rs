//! Lets a shell command ask this process to restart one of its servers.

use std::fs;
use std::path::Path;
use std::process::Child;
use std::time::Duration;

use super::cluster::Cluster;
use super::server::Server;

/// A command for `maintenance roll --exec`. It names a port in a file, and waits until that file is gone.
pub const COMMAND: &str = "echo {port} > staged && mv staged restart && while [ -e restart ]; do sleep 0.02; done";

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Calls `restart` for each run of [`COMMAND`] in `dir`, until `child` exits. Returns the indexes of the servers in
/// that order.
pub fn serve(cluster: &mut Cluster, dir: &Path, child: &mut Child, mut restart: impl FnMut(&mut Server)) -> Vec<usize> {
    let request = dir.join("restart");
    let mut order = Vec::new();
    while child.try_wait().unwrap().is_none() {
        if let Ok(port) = fs::read_to_string(&request) {
            let index = cluster.servers.iter().position(|server| server.port.to_string() == port.trim());
            let index = index.expect("the port belongs to a server");
            restart(&mut cluster.servers[index]);
            order.push(index);
            fs::remove_file(&request).unwrap();
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    order
}
