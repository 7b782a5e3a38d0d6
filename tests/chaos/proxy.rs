//! A TCP proxy for the connections that carry frames from one node to another.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;

/// The state of the link between two nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Link {
    #[default]
    Up,
    /// Holds back all bytes, and delivers them when the link is up again. This is how TCP behaves if packets are lost.
    Stalled,
    /// Closes a connection as soon as any bytes are sent on it.
    Rejecting,
}

pub(crate) struct Proxy {
    port: u16,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    link: Mutex<Link>,
    link_changed: Condvar,
    /// The port of the destination node, or `None` while that node is down. The old port is not kept, because another
    /// process may reuse it.
    destination: Mutex<Option<u16>>,
}

impl Proxy {
    /// Listens on a free port until the process exits.
    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let proxy = Self { port: listener.local_addr().unwrap().port(), shared: Arc::default() };
        let shared = Arc::clone(&proxy.shared);
        thread::spawn(move || {
            for source in listener.incoming().flatten() {
                // A failure closes `source`, which is how the connecting node learns of it.
                let _ = shared.connect(source);
            }
        });
        proxy
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    pub(crate) fn set_destination(&self, port: Option<u16>) {
        *self.shared.destination.lock().unwrap() = port;
    }

    /// Sets the state of the link for all bytes that are sent after this call.
    pub(crate) fn set_link(&self, link: Link) {
        *self.shared.link.lock().unwrap() = link;
        self.shared.link_changed.notify_all();
    }
}

impl Shared {
    fn connect(self: &Arc<Self>, source: TcpStream) -> io::Result<()> {
        let port = self.destination.lock().unwrap().ok_or(io::ErrorKind::ConnectionRefused)?;
        let destination = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        for (from, to) in [(source.try_clone()?, destination.try_clone()?), (destination, source)] {
            let shared = Arc::clone(self);
            thread::spawn(move || {
                // Errors are expected, because nodes are killed and links are cut.
                let _ = shared.forward(&from, &to);
                let _ = to.shutdown(Shutdown::Both);
            });
        }
        Ok(())
    }

    fn forward(&self, mut from: &TcpStream, mut to: &TcpStream) -> io::Result<()> {
        to.set_nodelay(true)?;
        let mut buffer = vec![0; 16 << 10];
        loop {
            let length = from.read(&mut buffer)?;
            let link = *self.link_changed.wait_while(self.link.lock().unwrap(), |link| *link == Link::Stalled).unwrap();
            if length == 0 || link == Link::Rejecting {
                return Ok(());
            }
            to.write_all(&buffer[..length])?;
        }
    }
}
