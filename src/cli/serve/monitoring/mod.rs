//! Serves Prometheus metrics and a readiness check over HTTP.

mod http;
mod registry;
mod status;

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use taffrail::Log;
use taffrail::lag::LagMonitor;

use self::status::Status;
use crate::Result;
use crate::arguments::address::Address;

/// The interval between updates of the consumer lag. The library updates the topic metrics just as often.
const LAG_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub(super) struct MonitoringArguments {
    /// Serve /metrics and /ready at this address, without TLS or passwords; the default host is 127.0.0.1
    #[arg(long, value_name = "[HOST:]PORT")]
    http: Option<Address>,
}

impl MonitoringArguments {
    /// Starts to collect metrics and to answer requests, if there is an address. Call this before opening the log.
    pub(super) fn start(&self) -> Result<Option<Monitoring>> {
        let Some(address) = &self.http else { return Ok(None) };
        let listener = TcpListener::bind(address)
            .map_err(|error| format!("cannot serve HTTP on {address}: {error}; choose another address with --http"))?;
        tracing::info!("serving /metrics and /ready at http://{}", listener.local_addr()?);
        let status = Arc::new(Status::install()?);
        http::start(listener, Arc::clone(&status))?;
        Ok(Some(Monitoring { status, lag_monitor: None }))
    }
}

/// Reports on a log until this is dropped.
pub(super) struct Monitoring {
    status: Arc<Status>,
    lag_monitor: Option<LagMonitor>,
}

impl Monitoring {
    /// Starts to report on `log`, which can now serve clients.
    pub(super) fn watch(&mut self, log: &Log) -> Result<()> {
        self.lag_monitor = Some(log.lag_monitor().interval(LAG_INTERVAL).start()?);
        self.status.set_log(Some(log.clone()));
        Ok(())
    }
}

impl Drop for Monitoring {
    fn drop(&mut self) {
        // The HTTP thread never ends, and must not keep the log open.
        self.status.set_log(None);
    }
}
