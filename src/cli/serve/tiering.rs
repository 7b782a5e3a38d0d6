//! The flags for the node's use of its object store.

use taffrail::config::TieringConfig;

use crate::Result;
use crate::arguments::quantity;
use crate::store::Store;

#[derive(Debug, clap::Args)]
pub(super) struct TieringArguments {
    #[command(flatten)]
    pub(super) store: Store,
    /// The number of concurrent downloads [default: 10]
    #[arg(long, value_name = "COUNT", requires = "store", value_parser = clap::value_parser!(u16).range(1..=1024))]
    download_threads: Option<u16>,
    /// The number of concurrent uploads [default: 4]
    #[arg(long, value_name = "COUNT", requires = "store", value_parser = clap::value_parser!(u16).range(1..=1024))]
    upload_threads: Option<u16>,
    /// The most to download per second, such as 100MiB [default: unlimited]
    #[arg(long, value_name = "SIZE", requires = "store", value_parser = parse_size)]
    max_download_rate: Option<u64>,
    /// The most to upload per second [default: unlimited]
    #[arg(long, value_name = "SIZE", requires = "store", value_parser = parse_size)]
    max_upload_rate: Option<u64>,
    /// The memory for downloaded records [default: 256MiB]
    #[arg(long, value_name = "SIZE", requires = "store", value_parser = parse_size)]
    cache_size: Option<u64>,
    /// The size at which an object is full, up to 1GiB [default: 64MiB]
    #[arg(long, value_name = "SIZE", requires = "store", value_parser = parse_object_size)]
    object_size: Option<u64>,
}

impl TieringArguments {
    pub(super) fn config(&self) -> TieringConfig {
        let mut config = TieringConfig::new();
        if let Some(threads) = self.download_threads {
            config = config.reader_threads(threads.into());
        }
        if let Some(threads) = self.upload_threads {
            config = config.copier_threads(threads.into());
        }
        if let Some(bytes) = self.cache_size {
            config = config.cache_bytes(bytes);
        }
        if let Some(bytes) = self.object_size {
            config = config.object_bytes(bytes);
        }
        config.max_fetch_bytes_per_second(self.max_download_rate).max_copy_bytes_per_second(self.max_upload_rate)
    }
}

fn parse_size(text: &str) -> Result<u64> {
    let bytes = quantity::parse_size(text)?;
    if bytes == 0 { Err("expected a positive size, such as 64MiB".into()) } else { Ok(bytes) }
}

fn parse_object_size(text: &str) -> Result<u64> {
    let bytes = parse_size(text)?;
    if bytes > bytesize::GIB { Err("expected at most 1GiB".into()) } else { Ok(bytes) }
}
