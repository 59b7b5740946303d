//! Hosts as network namespaces, joined by a switch that delays every packet.
//!
//! The switch copies packets between TUN devices, because not every kernel has netem. This process, and so slotkeeper,
//! runs on [`Host::OPERATOR`].

use std::collections::HashMap;
use std::fmt;
use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::{Arc, RwLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use tun_rs::{DeviceBuilder, SyncDevice};

use crate::process::{capture, run_script};

/// Part of the range that RFC 2544 reserves for tests.
pub const SUBNET: &str = "198.18.0.0/24";
const MTU_BYTES: usize = 9000;
const SWITCH_NICENESS: i32 = -20;

/// A machine, identified by the last byte of its address. It displays as its host name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Host(pub u8);

impl Host {
    /// The server that the operator and the applications are configured with. No request removes it.
    pub const ENTRY: Self = Self(1);
    /// The last host. The servers' hosts count up from [`Self::ENTRY`].
    pub const OPERATOR: Self = Self(50);
    pub const APPLICATIONS: Self = Self(49);

    pub fn ip(self) -> Ipv4Addr {
        Ipv4Addr::new(198, 18, 0, self.0)
    }

    /// Returns a command that runs its arguments on this host.
    pub fn enter(self) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{self}"));
        command
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "host-{}", self.0)
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

struct Packet {
    sent_at: Instant,
    bytes: Vec<u8>,
}

impl Packet {
    /// Returns the destination of an IPv4 packet (RFC 791).
    fn destination(&self) -> Option<Ipv4Addr> {
        let octets: [u8; 4] = self.bytes.get(16..20)?.try_into().ok()?;
        (self.bytes[0] >> 4 == 4).then(|| octets.into())
    }
}

type Devices = RwLock<HashMap<Ipv4Addr, Arc<SyncDevice>>>;

pub struct Network {
    devices: Arc<Devices>,
    switch: mpsc::Sender<Packet>,
}

impl Network {
    /// Starts the switch, with the hosts of the operator and the applications.
    pub fn start(round_trip: Duration) -> Result<Self> {
        let (switch, packets) = mpsc::channel();
        let devices = Arc::default();
        let network = Self { devices: Arc::clone(&devices), switch };
        spawn_urgent(move || deliver(&packets, &devices, round_trip / 2));
        run_script(&format!(
            "mount -t tmpfs none /run
             echo '127.0.0.1 localhost' >hosts
             mount --bind hosts /etc/hosts
             ip netns attach {} 1",
            Host::OPERATOR
        ))?;
        network.connect(Host::OPERATOR)?;
        network.add_host(Host::APPLICATIONS)?;
        Ok(network)
    }

    pub fn add_host(&self, host: Host) -> Result<()> {
        run_script(&format!("ip netns add {host}"))?;
        self.connect(host)
    }

    fn connect(&self, host: Host) -> Result<()> {
        let device = DeviceBuilder::new().name(host.to_string()).build_sync().context("cannot create a TUN device")?;
        let device = Arc::new(device);
        let ip = host.ip();
        run_script(&format!(
            "echo '{ip} {host}' >>hosts
             ip link set {host} netns {host}
             printf '%s\\n' 'link set lo up' 'address add {ip}/24 dev {host}' 'link set {host} mtu {MTU_BYTES} up' |
               nsenter --net=/run/netns/{host} ip -batch -"
        ))?;
        self.devices.write().unwrap().insert(ip, Arc::clone(&device));
        let switch = self.switch.clone();
        spawn_urgent(move || {
            let mut buffer = [0; MTU_BYTES];
            loop {
                let length = device.recv(&mut buffer).expect("the device exists until the seed ends");
                let packet = Packet { sent_at: Instant::now(), bytes: buffer[..length].to_vec() };
                switch.send(packet).expect("the switch runs until the seed ends");
            }
        });
        Ok(())
    }
}

/// Starts a thread of the switch. A real network does not slow down when its hosts are busy.
fn spawn_urgent(work: impl FnOnce() + Send + 'static) {
    thread::spawn(|| {
        // On Linux, this applies to the calling thread. Without root it fails, and the latency varies more.
        let _ = rustix::process::setpriority_process(None, SWITCH_NICENESS);
        work();
    });
}

fn deliver(packets: &mpsc::Receiver<Packet>, devices: &Devices, delay: Duration) {
    for packet in packets {
        thread::sleep(delay.saturating_sub(packet.sent_at.elapsed()));
        let devices = devices.read().unwrap();
        if let Some(device) = packet.destination().and_then(|ip| devices.get(&ip)) {
            // Like any switch, this one drops what it cannot deliver.
            let _ = device.send(&packet.bytes);
        }
    }
}

/// Drops all TCP packets of `host` that come from or go to one of `ports`.
pub fn block_ports(host: Host, ports: &[u16]) -> Result<()> {
    let ports = ports.iter().map(u16::to_string).collect::<Vec<_>>().join(",");
    let rules = format!("tcp sport {{ {ports} }} counter drop; tcp dport {{ {ports} }} counter drop");
    let table = format!(
        "table ip cut {{
           chain incoming {{ type filter hook input priority 0; {rules}; }}
           chain outgoing {{ type filter hook output priority 0; {rules}; }}
         }}"
    );
    capture(host.enter().args(["nft", &table])).map(drop)
}

/// Undoes [`block_ports`], and returns the number of dropped packets.
pub fn unblock_ports(host: Host) -> Result<u64> {
    let table = capture(host.enter().args(["nft", "list table ip cut"]))?;
    capture(host.enter().args(["nft", "delete table ip cut"]))?;
    Ok(table.split("packets ").filter_map(|rest| rest.split_once(' ')?.0.parse::<u64>().ok()).sum())
}

/// Forwards `public_port` on all addresses of the operator's host to a port of `host`, as `docker run --publish` does.
pub fn publish_port(public_port: u16, host: Host, port: u16) -> Result<()> {
    let rule = format!("tcp dport {public_port} dnat to {}:{port}", host.ip());
    run_script(&format!(
        "cd /proc/sys/net/ipv4
         echo 1 | tee ip_forward conf/all/route_localnet
         echo 0 | tee conf/*/send_redirects
         nft 'table ip ports {{
           chain incoming {{ type nat hook prerouting priority -100; {rule}; }}
           chain own {{ type nat hook output priority -100; {rule}; }}
           chain outgoing {{ type nat hook postrouting priority 100; ct status dnat masquerade; }}
         }}'"
    ))
}
