//! Serves an embedded log to Kafka clients, from inside the application.
//!
//! ```text
//! cargo run --features tcp,wire --example kafka_server                   # fetches from itself, and exits
//! cargo run --features tcp,wire --example kafka_server 127.0.0.1:9092    # then try: kcat -b 127.0.0.1:9092 -t orders
//! ```

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::ExitCode;
use std::thread;

use taffrail::bytes::{BufMut, Bytes};
use taffrail::record::Batches;
use taffrail::wire::Server;
use taffrail::{Log, Record, TopicConfig};

type AppResult<T> = Result<T, Box<dyn std::error::Error>>;

const TOPIC: &str = "orders";
const ORDERS: [&str; 3] = ["placed", "paid", "shipped"];

fn main() -> ExitCode {
    let address = std::env::args().nth(1);
    if let Err(error) = run(address.as_deref()) {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run(requested_address: Option<&str>) -> AppResult<()> {
    // With a fixed port, `listen(address)` binds the socket itself.
    let socket = TcpListener::bind(requested_address.unwrap_or("127.0.0.1:0"))?;
    let address = socket.local_addr()?;
    let directory = tempfile::tempdir()?;
    let log = Log::builder(directory.path()).advertised_address(address.ip().to_string(), address.port()).open()?;

    // The application uses the log directly.
    log.create_topic(TOPIC, TopicConfig::new())?;
    let producer = log.producer().open()?;
    for value in ORDERS {
        producer.send(TOPIC, Record::new(value))?.wait()?;
    }

    // Kafka clients use it through the listener.
    let _listener = Server::builder(&log).listen_on(socket)?;
    println!("listening on {address}");
    if requested_address.is_some() {
        loop {
            thread::park();
        }
    }

    let values = fetch(address)?;
    log.close()?;
    if values != ORDERS {
        return Err(format!("fetched {values:?}, expected {ORDERS:?}").into());
    }
    println!("a Kafka fetch request returned {values:?}");
    Ok(())
}

/// Stands in for a Kafka client: sends a `Fetch` request for the start of partition 0, and returns the values.
fn fetch(address: SocketAddr) -> AppResult<Vec<String>> {
    let mut request = Vec::new();
    request.put_i16(1); // API key
    request.put_i16(4); // API version
    request.put_i32(0); // correlation id
    request.put_i16(0); // length of the client id
    request.put_i32(-1); // replica id
    request.put_i32(0); // maximum wait
    request.put_i32(1); // minimum bytes
    request.put_i32(1 << 20); // maximum bytes
    request.put_i8(1); // read_committed
    request.put_i32(1); // number of topics
    request.put_i16(TOPIC.len().try_into()?);
    request.put_slice(TOPIC.as_bytes());
    request.put_i32(1); // number of partitions
    request.put_i32(0); // partition
    request.put_i64(0); // offset
    request.put_i32(1 << 20); // maximum bytes of the partition

    let mut socket = TcpStream::connect(address)?;
    socket.write_all(&i32::try_from(request.len())?.to_be_bytes())?;
    socket.write_all(&request)?;
    socket.shutdown(Shutdown::Write)?;
    let mut response = Vec::new();
    socket.read_to_end(&mut response)?;

    // Apart from the topic's name, 52 bytes precede the batches.
    let bytes = response.get(52 + TOPIC.len()..).ok_or("the response is too short")?;
    let batches = Batches::parse(Bytes::copy_from_slice(bytes), 1 << 20)?;
    let records = batches.iter().flat_map(|batch| batch.records());
    Ok(records.map(|record| record.value_str().unwrap_or_default().to_owned()).collect())
}
