//! A minimal transport over loopback TCP. Nodes publish their addresses as files in a shared directory.
//!
//! A connection carries frames in one direction. Each frame is preceded by its sender, destination and length.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::io::{self, BufReader, Read};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;
use std::{fs, thread};

use crossbeam_channel::{Receiver, Sender, bounded};
use taffrail::transport::{Frame, MAX_FRAME_BYTES, Transport};
use taffrail::types::NodeId;

const MAX_QUEUED_FRAMES: usize = 256;

#[derive(Debug)]
pub(super) struct TcpTransport {
    id: NodeId,
    directory: PathBuf,
    incoming: Receiver<(NodeId, Frame)>,
    outgoing: Mutex<BTreeMap<NodeId, Sender<Frame>>>,
}

impl TcpTransport {
    /// Listens on a free port until the process exits.
    pub(super) fn bind(directory: &Path, id: NodeId) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        fs::write(address_file(directory, id), listener.local_addr().unwrap().to_string()).unwrap();
        let (sender, incoming) = bounded(MAX_QUEUED_FRAMES);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let sender = sender.clone();
                thread::spawn(move || read_frames(&mut BufReader::new(stream), id, &sender));
            }
        });
        Self { id, directory: directory.to_owned(), incoming, outgoing: Mutex::default() }
    }
}

impl Transport for TcpTransport {
    fn send(&self, to: NodeId, frame: Frame) {
        let start_writer = || {
            let (sender, frames) = bounded(MAX_QUEUED_FRAMES);
            let (directory, from) = (self.directory.clone(), self.id);
            thread::spawn(move || write_frames(&directory, from, to, &frames));
            sender
        };
        drop(self.outgoing.lock().unwrap().entry(to).or_insert_with(start_writer).try_send(frame));
    }

    fn recv(&self, timeout: Duration) -> Option<(NodeId, Frame)> {
        self.incoming.recv_timeout(timeout).ok()
    }
}

fn address_file(directory: &Path, id: NodeId) -> PathBuf {
    directory.join(format!("address-{id}"))
}

/// After an error, drops the frame and reconnects for the next one.
fn write_frames(directory: &Path, from: NodeId, to: NodeId, frames: &Receiver<Frame>) {
    let connect = || {
        let stream = TcpStream::connect(fs::read_to_string(address_file(directory, to))?)?;
        stream.set_nodelay(true).map(|()| stream)
    };
    let mut connection = None;
    for frame in frames {
        let header = [from.0, to.0, frame.len().try_into().unwrap()].map(u32::to_be_bytes);
        let bytes = [header.as_flattened(), &frame.to_bytes()].concat();
        connection = connection.or_else(|| connect().ok()).filter(|mut stream| stream.write_all(&bytes).is_ok());
    }
}

fn read_frames(stream: &mut impl Read, id: NodeId, incoming: &Sender<(NodeId, Frame)>) -> io::Result<()> {
    loop {
        let mut header = [[0; 4]; 3];
        stream.read_exact(header.as_flattened_mut())?;
        let [from, to, len] = header.map(u32::from_be_bytes);
        // The port may have belonged to another node before.
        if NodeId(to) != id || len as usize > MAX_FRAME_BYTES {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut bytes = vec![0; len as usize];
        stream.read_exact(&mut bytes)?;
        incoming.send((NodeId(from), bytes.into())).map_err(io::Error::other)?;
    }
}
