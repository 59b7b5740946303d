//! A minimal RESP2 connection without retries. It is independent of the driver's Redis library and lets tests
//! distinguish commands that were never sent from those that got no reply.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

/// Credentials and transport for connecting to the servers.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// The ACL user, or `None` for the default user.
    pub user: Option<String>,
    /// The user's password.
    pub password: Option<String>,
    /// Whether the servers accept only TLS.
    pub tls: bool,
}

/// A RESP2 reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// A simple string.
    Simple(String),
    /// An error reply.
    Error(String),
    /// An integer.
    Number(i64),
    /// A bulk string.
    Bulk(Vec<u8>),
    /// A null bulk string or null array.
    Nil,
    /// An array.
    Array(Vec<Reply>),
}

impl Reply {
    /// Returns a string reply as text. Panics on any other reply.
    pub fn text(self) -> String {
        match self {
            Self::Bulk(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            Self::Simple(text) => text,
            other => panic!("not a string: {other:?}"),
        }
    }

    /// Returns an integer reply. Panics on any other reply.
    pub fn number(self) -> i64 {
        match self {
            Self::Number(number) => number,
            other => panic!("not a number: {other:?}"),
        }
    }

    /// Returns the items of an array. Panics on any other reply.
    pub fn array(self) -> Vec<Reply> {
        match self {
            Self::Array(items) => items,
            other => panic!("not an array: {other:?}"),
        }
    }

    /// Returns a bulk string. Panics on any other reply.
    pub fn bytes(self) -> Vec<u8> {
        match self {
            Self::Bulk(bytes) => bytes,
            other => panic!("not a bulk string: {other:?}"),
        }
    }
}

trait Stream: Read + Write + Send {}
impl<T: Read + Write + Send> Stream for T {}

/// A blocking connection to one server.
pub struct Connection {
    stream: BufReader<Box<dyn Stream>>,
}

/// Returns the path of a file in `tests/fixtures/tls`.
pub fn certificate(name: &str) -> std::path::PathBuf {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap();
    workspace.join("tests/fixtures/tls").join(name)
}

fn client_config() -> ClientConfig {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(certificate("ca.pem")).unwrap()).unwrap();
    ClientConfig::builder().with_root_certificates(roots).with_no_client_auth()
}

impl Connection {
    /// Connects and authenticates. `timeout` also applies to each later read and write.
    pub fn open(address: SocketAddr, access: &Access, timeout: Duration) -> io::Result<Self> {
        Self::open_with(address, access, timeout, || Arc::new(client_config()))
    }

    /// Like [`Self::open`], for a server with other certificates than those in `tests/fixtures/tls`.
    pub fn open_with(
        address: SocketAddr,
        access: &Access,
        timeout: Duration,
        tls_config: impl FnOnce() -> Arc<ClientConfig>,
    ) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&address, timeout)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        let stream: Box<dyn Stream> = if access.tls {
            let name = ServerName::IpAddress(address.ip().into());
            let connection = ClientConnection::new(tls_config(), name).map_err(io::Error::other)?;
            Box::new(StreamOwned::new(connection, stream))
        } else {
            Box::new(stream)
        };
        let mut connection = Self { stream: BufReader::new(stream) };
        let auth: Option<Vec<&[u8]>> = match (&access.user, &access.password) {
            (Some(user), Some(password)) => Some(vec![b"AUTH", user.as_bytes(), password.as_bytes()]),
            (None, Some(password)) => Some(vec![b"AUTH", password.as_bytes()]),
            _ => None,
        };
        if let Some(auth) = auth {
            match connection.call(&auth)? {
                Reply::Simple(_) => {}
                // Treat a server that is still starting like one that is not listening yet.
                reply => return Err(io::Error::new(io::ErrorKind::ConnectionRefused, format!("{reply:?}"))),
            }
        }
        Ok(connection)
    }

    /// Sends one command and reads its reply.
    pub fn call<A: AsRef<[u8]>>(&mut self, command: &[A]) -> io::Result<Reply> {
        self.send(&[command])?;
        self.receive()
    }

    /// Pipelines commands. Call [`Self::receive`] once for each.
    pub fn send<A: AsRef<[u8]>>(&mut self, commands: &[&[A]]) -> io::Result<()> {
        let mut bytes = Vec::new();
        for command in commands {
            write!(bytes, "*{}\r\n", command.len())?;
            for argument in *command {
                let argument = argument.as_ref();
                write!(bytes, "${}\r\n", argument.len())?;
                bytes.extend_from_slice(argument);
                bytes.extend_from_slice(b"\r\n");
            }
        }
        self.stream.get_mut().write_all(&bytes)?;
        self.stream.get_mut().flush()
    }

    /// Reads the next reply.
    pub fn receive(&mut self) -> io::Result<Reply> {
        let line = self.line()?;
        let (kind, rest) = line.split_at_checked(1).ok_or_else(|| malformed("an empty line"))?;
        let number = || rest.parse::<i64>().map_err(|_| malformed(&line));
        Ok(match kind {
            "+" => Reply::Simple(rest.to_owned()),
            "-" => Reply::Error(rest.to_owned()),
            ":" => Reply::Number(number()?),
            "$" | "*" if number()? < 0 => Reply::Nil,
            "$" => {
                let mut bytes = vec![0; usize::try_from(number()?).expect("checked above") + 2];
                self.stream.read_exact(&mut bytes)?;
                bytes.truncate(bytes.len() - 2);
                Reply::Bulk(bytes)
            }
            "*" => Reply::Array((0..number()?).map(|_| self.receive()).collect::<io::Result<_>>()?),
            _ => return Err(malformed(&line)),
        })
    }

    fn line(&mut self) -> io::Result<String> {
        let mut bytes = Vec::new();
        self.stream.read_until(b'\n', &mut bytes)?;
        if !bytes.ends_with(b"\r\n") {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        bytes.truncate(bytes.len() - 2);
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

fn malformed(line: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("not RESP: {line}"))
}
