use std::sync::Arc;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, RetryConfig};
use taffrail::Log;
use taffrail::tiering::CloudStore;

fn open_log() -> Result<Log, Box<dyn std::error::Error>> {
    // Required if the build has no default TLS provider.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let timeout = AmazonS3ConfigKey::Client(ClientConfigKey::Timeout);
    let builder = AmazonS3Builder::from_env()
        .with_bucket_name("logs")
        .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
    // All requests wait while the credentials are refreshed, so those come from a client with a short timeout.
    let credentials = Arc::clone(builder.clone().with_config(timeout, "5s").build()?.credentials());
    let bucket = builder.with_credentials(credentials).with_config(timeout, "1day").build()?;
    let store = CloudStore::new(Arc::new(PrefixStore::new(bucket, "orders")))?.name("s3://logs/orders");
    Ok(Log::builder("data").object_store(Arc::new(store)).open()?)
}
