//! The listening sockets of a proxy. It opens new ones or takes over those of an earlier process,
//! so that no waiting client is lost.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;

use socket2::{SockAddr, Socket};

use crate::config::ProxyConfig;
use crate::config::listener::{ListenAddress, ListenerConfig};
use crate::listeners::listen;

/// The listening sockets of a proxy.
#[derive(Debug)]
pub struct Sockets {
    /// The sockets of each listener, in the order of the configuration.
    requests: Vec<Vec<Socket>>,
    admin: Option<Socket>,
}

/// The sockets of one worker, each with the position of its listener.
pub(crate) type WorkerSockets = Vec<(usize, Socket)>;

/// The reasons why the sockets cannot be opened or taken over.
#[derive(Debug, thiserror::Error)]
pub enum SocketsError {
    /// The address is in use or not available on this machine.
    #[error("cannot listen on {0}: choose another address, or stop the process that uses it")]
    Bind(SocketAddr, #[source] io::Error),
    /// The admin address is in use or not available on this machine.
    #[error(
        "cannot listen on the admin address {0}: choose another one, or stop the process that uses it"
    )]
    BindAdmin(SocketAddr, #[source] io::Error),
    /// The Unix socket cannot be created.
    #[error(
        "cannot listen on the Unix socket {}: choose an unused path in an existing directory where this user may write",
        .0.display()
    )]
    BindUnix(PathBuf, #[source] io::Error),
    /// The service manager has no socket for a configured listener.
    #[error(
        "the service manager has no socket for {0}, only for {given}: add a ListenStream to its socket unit, or remove the listener here",
        given = list(.1)
    )]
    Missing(ListenAddress, Vec<String>),
    /// None of the received sockets belongs to a configured listener.
    #[error(
        "the running process listens on {given}, this one is configured for {wanted}: stop the other one first, or use another file for --handover",
        wanted = list(.0), given = list(.1)
    )]
    Strange(Vec<String>, Vec<String>),
    /// A received socket is not listening.
    #[error("a socket that was handed over is not listening")]
    NoListener(#[source] io::Error),
}

fn list(addresses: &[String]) -> String {
    if addresses.is_empty() { "nothing".to_owned() } else { addresses.join(", ") }
}

impl Sockets {
    /// Opens the sockets of a configuration.
    pub fn bind(config: &ProxyConfig) -> Result<Self, SocketsError> {
        let listeners = config.listeners.iter();
        let requests =
            listeners.map(|listener| bind(listener, config)).collect::<Result<_, _>>()?;
        Ok(Self { requests, admin: with_admin(None, config)? })
    }

    /// Uses the sockets of a service manager, at least one for each listener. It opens a missing
    /// admin address itself.
    pub fn adopt(config: &ProxyConfig, given: Vec<TcpListener>) -> Result<Self, SocketsError> {
        let SortedSockets { requests, admin, others } = SortedSockets::of(config, given)?;
        if let Some(index) = requests.iter().position(Vec::is_empty) {
            return Err(SocketsError::Missing(config.listeners[index].address.clone(), others));
        }
        Ok(Self { requests, admin: with_admin(admin, config)? })
    }

    /// Uses the sockets of an earlier process. It opens missing ones, and closes those without a
    /// listener. If none matches, the other process belongs to a different proxy, which must keep
    /// running.
    pub fn take_over(config: &ProxyConfig, given: Vec<TcpListener>) -> Result<Self, SocketsError> {
        let SortedSockets { mut requests, admin, others } = SortedSockets::of(config, given)?;
        if requests.iter().all(Vec::is_empty) {
            let wanted = config.listeners.iter().map(|listener| listener.address.to_string());
            return Err(SocketsError::Strange(wanted.collect(), others));
        }
        for (sockets, listener) in requests.iter_mut().zip(&config.listeners) {
            if sockets.is_empty() {
                *sockets = bind(listener, config)?;
            }
        }
        Ok(Self { requests, admin: with_admin(admin, config)? })
    }

    /// Duplicates the descriptors of all sockets, for a handover.
    pub fn share(&self) -> io::Result<Self> {
        let duplicate = |sockets: &Vec<Socket>| sockets.iter().map(Socket::try_clone).collect();
        let requests = self.requests.iter().map(duplicate).collect::<Result<_, _>>()?;
        let admin = self.admin.as_ref().map(Socket::try_clone).transpose()?;
        Ok(Self { requests, admin })
    }

    /// Returns all sockets with their addresses.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&Socket, String)> {
        let all = self.requests.iter().flatten().chain(&self.admin);
        all.map(|socket| {
            (socket, socket.local_addr().map_or_else(|_| String::new(), |at| name(&at)))
        })
    }

    /// Returns the listeners' addresses with their actual ports.
    pub(crate) fn addresses(&self, config: &ProxyConfig) -> Vec<ListenAddress> {
        let pairs = config.listeners.iter().zip(&self.requests);
        let address = |(listener, sockets): (&ListenerConfig, &Vec<Socket>)| {
            let bound = sockets[0].local_addr().ok().and_then(|address| address.as_socket());
            bound.map_or_else(|| listener.address.clone(), ListenAddress::Tcp)
        };
        pairs.map(address).collect()
    }

    /// Distributes the sockets so that each worker has at least one for every listener, and every
    /// socket has a worker. Workers share sockets if there are too few, and get several if there
    /// are too many.
    pub(crate) fn for_workers(
        self,
        workers: usize,
    ) -> io::Result<(Vec<WorkerSockets>, Option<Socket>)> {
        let mut shares: Vec<WorkerSockets> = (0..workers).map(|_| Vec::new()).collect();
        for (listener, sockets) in self.requests.into_iter().enumerate() {
            for (n, share) in shares.iter_mut().enumerate().skip(sockets.len()) {
                share.push((listener, sockets[n % sockets.len()].try_clone()?));
            }
            for (n, socket) in sockets.into_iter().enumerate() {
                shares[n % workers].push((listener, socket));
            }
        }
        Ok((shares, self.admin))
    }
}

/// Existing sockets, sorted by listener.
struct SortedSockets {
    requests: Vec<Vec<Socket>>,
    admin: Option<Socket>,
    // The addresses of sockets without a listener.
    others: Vec<String>,
}

impl SortedSockets {
    fn of(config: &ProxyConfig, given: Vec<TcpListener>) -> Result<Self, SocketsError> {
        let mut requests: Vec<Vec<Socket>> = config.listeners.iter().map(|_| Vec::new()).collect();
        let mut admin = None;
        let mut others = Vec::new();
        for socket in given.into_iter().map(Socket::from) {
            let address = socket.local_addr().map_err(SocketsError::NoListener)?;
            let listener_index = config.listeners.iter().position(|l| is_at(&l.address, &address));
            if let Some(index) = listener_index {
                requests[index].push(socket);
            } else if admin.is_none() && address.as_socket() == config.admin {
                admin = Some(socket);
            } else {
                others.push(name(&address));
            }
        }
        Ok(Self { requests, admin, others })
    }
}

fn bind(listener: &ListenerConfig, config: &ProxyConfig) -> Result<Vec<Socket>, SocketsError> {
    let bound = listen::bind(&listener.address, config.workers.get());
    bound.map_err(|source| match &listener.address {
        ListenAddress::Tcp(address) => SocketsError::Bind(*address, source),
        ListenAddress::Unix { path, .. } => SocketsError::BindUnix(path.clone(), source),
    })
}

/// Opens the admin address, unless there is none or its socket exists.
fn with_admin(given: Option<Socket>, config: &ProxyConfig) -> Result<Option<Socket>, SocketsError> {
    let (None, Some(address)) = (&given, config.admin) else { return Ok(given) };
    let bound = listen::open(address, listen::PortSharing::Alone);
    bound.map(Some).map_err(|source| SocketsError::BindAdmin(address, source))
}

/// Returns true if the socket has the listener's address.
fn is_at(wanted: &ListenAddress, address: &SockAddr) -> bool {
    match wanted {
        ListenAddress::Tcp(wanted) => address.as_socket() == Some(*wanted),
        ListenAddress::Unix { path, .. } => address.as_pathname() == Some(path),
    }
}

fn name(address: &SockAddr) -> String {
    match (address.as_socket(), address.as_pathname()) {
        (Some(address), _) => address.to_string(),
        (None, Some(path)) => format!("unix:{}", path.display()),
        (None, None) => "an address of another kind".to_owned(),
    }
}
