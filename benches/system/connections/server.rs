//! A `taffrail serve` process, and the requests that the benchmark sends to it.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail};
use taffrail::bytes::BufMut;
use taffrail::{BatchBuilder, Record};
use tempfile::TempDir;

use crate::deployment::Process;

/// The start of an array with one topic, which is named `t`.
const ONE_TOPIC: &[u8] = b"\0\0\0\x01\0\x01t";

pub(crate) struct Server {
    process: Process,
    address: String,
    _directory: TempDir,
}

impl Server {
    pub(crate) fn start(program: &str, durability: &str) -> Result<Self> {
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
        let mut command = Command::new(Path::new(crate::REPOSITORY).join(program));
        command.arg("serve").arg(directory.path()).args(["--durability", durability]);
        command.args(["--listen", "127.0.0.1:0", "--auto-create-topics", "--log-level", "error"]);
        let mut process = Process::spawn(&mut command)?;
        let line = process.read_line()?;
        let address = line.strip_prefix("listening on ").context("the server did not start")?.to_owned();
        Ok(Self { process, address, _directory: directory })
    }

    /// Connects and asks for the topic's metadata, which creates it.
    pub(crate) fn connect(&self) -> Result<TcpStream> {
        let socket = TcpStream::connect(&self.address)?;
        socket.set_nodelay(true)?;
        call(&socket, &frame(3, 1, ONE_TOPIC)?)?;
        Ok(socket)
    }

    /// Returns the number after `label` in the status of the process.
    pub(crate) fn status(&self, label: &str) -> f64 {
        support::process_counter(self.process.0.id(), "status", label)
    }
}

pub(crate) fn call(mut socket: &TcpStream, request: &[u8]) -> Result<Vec<u8>> {
    socket.write_all(request)?;
    let mut size = [0; 4];
    socket.read_exact(&mut size)?;
    let mut response = vec![0; u32::from_be_bytes(size) as usize];
    socket.read_exact(&mut response)?;
    Ok(response)
}

pub(crate) fn produce_request(value_bytes: usize) -> Result<Vec<u8>> {
    let mut builder = BatchBuilder::new();
    builder.push(&Record::new(&"v".repeat(value_bytes)))?;
    let batch = builder.encode()?;
    let mut body = Vec::new();
    body.put_i16(-1); // no transactional id
    body.put_i16(-1); // acks
    body.put_i32(30_000); // timeout
    body.put_slice(ONE_TOPIC);
    body.put_i32(1); // number of partitions
    body.put_i32(0); // partition
    body.put_i32(batch.len().try_into()?);
    body.put_slice(batch);
    frame(0, 3, &body)
}

pub(crate) fn check_produce_response(response: &[u8]) -> Result<()> {
    // The error code follows the correlation id, the topic, the number of partitions and the partition.
    match response.get(12 + ONE_TOPIC.len()..) {
        Some([0, 0, ..]) => Ok(()),
        _ => bail!("a produce request failed: {response:?}"),
    }
}

fn frame(api_key: i16, version: i16, body: &[u8]) -> Result<Vec<u8>> {
    let mut frame = Vec::new();
    frame.put_i32((10 + body.len()).try_into()?);
    frame.put_i16(api_key);
    frame.put_i16(version);
    frame.put_i32(0); // correlation id
    frame.put_i16(0); // length of the client id
    frame.put_slice(body);
    Ok(frame)
}
