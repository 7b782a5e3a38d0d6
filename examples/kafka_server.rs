//! Serves an embedded log to Kafka clients, from the application's own listener.
//!
//! ```text
//! cargo run --features wire --example kafka_server                   # fetches from itself, and exits
//! cargo run --features wire --example kafka_server 127.0.0.1:9092    # then try: kcat -b 127.0.0.1:9092 -t orders
//! ```

#[path = "shared/kafka_server.rs"]
mod demo;

use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::thread;

use demo::{AppResult, block_on};
use taffrail::wire::Server;
use taffrail::{Log, Record, TopicConfig};

fn main() -> AppResult<()> {
    let argument = std::env::args().nth(1);
    let listener = TcpListener::bind(argument.as_deref().unwrap_or("127.0.0.1:0"))?;
    let (address, directory) = (listener.local_addr()?, tempfile::tempdir()?);
    let log = Log::builder(&directory).advertised_address(address.ip().to_string(), address.port()).open()?;

    // The application uses the log directly.
    log.create_topic("orders", TopicConfig::new())?;
    let producer = log.producer().open()?;
    for value in ["placed", "paid", "shipped"] {
        producer.send("orders", Record::new(value))?.wait()?;
    }

    // Kafka clients use it through the listener.
    let server = Server::builder(&log).build()?;
    let acceptor = thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let server = server.clone();
            thread::spawn(move || serve(&server, &socket).inspect_err(|error| eprintln!("disconnected: {error}")));
        }
    });
    println!("listening on {address}");
    if argument.is_some() {
        acceptor.join().map_err(|_| "the listener's thread panicked")?;
    }
    let values = demo::fetch(address, "orders")?;
    log.close()?;
    println!("a Kafka fetch request returned {values:?}");
    Ok(())
}

/// Moves bytes between a socket and its connection, until the client leaves.
fn serve(server: &Server, mut socket: &TcpStream) -> AppResult<()> {
    let mut connection = server.accept(socket.peer_addr()?.ip().to_string())?;
    socket.set_nodelay(true)?;
    loop {
        // Preparing the buffer for a large request shortens the timeout, so do that first.
        block_on(|context| connection.poll_input(context).map_ok(|_| ()))?;
        socket.set_read_timeout(Some(connection.timeout()))?;
        match block_on(|context| connection.poll_input(context).map_ok(|buffer| socket.read(buffer)))?? {
            0 => return Ok(()),
            count => connection.advance_input(count),
        }
        while let Some(mut output) = block_on(|context| connection.poll_output(context))? {
            socket.set_write_timeout(Some(connection.timeout()))?;
            output.write_to(socket)?;
        }
    }
}
