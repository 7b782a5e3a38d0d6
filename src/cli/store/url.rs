//! Opens an object store from its URL.
//!
//! A rejected URL or setting may contain credentials, so no error repeats one.

use std::sync::Arc;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, RetryConfig};
use taffrail::tiering::{CloudStore, DirectoryStore, ObjectStore};
use url::Url;

use crate::Result;

const INVALID_URL: &str = "the store's URL is invalid; use s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, \
    az://CONTAINER/PREFIX, file:///PATH or the path of a directory";
const CREDENTIALS_IN_URL: &str = "the store's URL must not have a user, a password or a query; pass credentials in \
    the provider's environment variables";
/// This is practically unlimited, because `CloudStore` has its own time limits, which depend on the size of a request.
const CLIENT_TIMEOUT: &str = "1day";
/// All requests wait while one of them refreshes the credentials, so a refresh needs a short timeout. A client of
/// `object_store` has only one timeout for both. Each `open_*` function therefore builds a second client with this
/// timeout, and uses it only as the source of the credentials.
const CREDENTIALS_TIMEOUT: &str = "5s";

/// Opens `s3://`, `gs://`, `az://`, `file://` or a plain path. Sends no request.
pub(crate) fn open(url: &str) -> Result<Arc<dyn ObjectStore>> {
    let Some((scheme, address)) = url.split_once("://") else { return open_directory(url) };
    // Check the text, because a password with a slash in it would be parsed as a path.
    if address.contains(['?', '#']) || (address.contains('@') && scheme != "file") {
        return Err(CREDENTIALS_IN_URL.into());
    }
    let url = Url::parse(url).map_err(|_| INVALID_URL)?;
    if url.scheme() == "file" {
        let path = url.to_file_path().map_err(|()| INVALID_URL)?;
        return Ok(Arc::new(DirectoryStore::open(path)?));
    }
    let (Some(bucket), None) = (url.host_str(), url.port()) else { return Err(INVALID_URL.into()) };
    let prefix = Path::from_url_path(url.path()).map_err(|_| INVALID_URL)?;

    #[allow(deprecated, reason = "ring lacks post-quantum algorithms, but is quick to build")]
    let _ = rustls::crypto::ring::default_provider().install_default(); // fails only if one is installed already
    let bucket = match url.scheme() {
        "s3" => open_s3(bucket)?,
        "gs" => open_gcs(bucket)?,
        "az" => open_azure(bucket)?,
        _ => return Err(INVALID_URL.into()),
    };
    let store = CloudStore::new(Arc::new(PrefixStore::new(bucket, prefix)))?;
    Ok(Arc::new(store.name(url.as_str())))
}

fn open_directory(path: &str) -> Result<Arc<dyn ObjectStore>> {
    match DirectoryStore::open(path) {
        Ok(store) => Ok(Arc::new(store)),
        // This is probably a mistyped URL, which the error would repeat.
        Err(_) if path.contains([':', '@', '?']) => Err(INVALID_URL.into()),
        Err(error) => Err(error.into()),
    }
}

fn open_s3(bucket: &str) -> Result<Box<dyn object_store::ObjectStore>> {
    let invalid = |_| invalid_settings("S3", "AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and the other AWS_*");
    let timeout = AmazonS3ConfigKey::Client(ClientConfigKey::Timeout);
    let builder = AmazonS3Builder::from_env().with_bucket_name(bucket).with_retry(no_retries());
    let source = builder.clone().with_config(timeout, CREDENTIALS_TIMEOUT).build().map_err(invalid)?;
    let builder = builder.with_credentials(Arc::clone(source.credentials()));
    let store = builder.with_config(timeout, CLIENT_TIMEOUT).build().map_err(invalid)?;
    Ok(Box::new(store))
}

fn open_gcs(bucket: &str) -> Result<Box<dyn object_store::ObjectStore>> {
    let invalid = |_| invalid_settings("GCS", "GOOGLE_APPLICATION_CREDENTIALS and the other GOOGLE_*");
    let timeout = GoogleConfigKey::Client(ClientConfigKey::Timeout);
    let builder = GoogleCloudStorageBuilder::from_env().with_bucket_name(bucket).with_retry(no_retries());
    let source = builder.clone().with_config(timeout, CREDENTIALS_TIMEOUT).build().map_err(invalid)?;
    let builder = builder.with_credentials(Arc::clone(source.credentials()));
    let store = builder.with_config(timeout, CLIENT_TIMEOUT).build().map_err(invalid)?;
    Ok(Box::new(store))
}

fn open_azure(container: &str) -> Result<Box<dyn object_store::ObjectStore>> {
    let invalid = |_| invalid_settings("Azure", "AZURE_STORAGE_ACCOUNT_NAME and the other AZURE_*");
    let timeout = AzureConfigKey::Client(ClientConfigKey::Timeout);
    let builder = MicrosoftAzureBuilder::from_env().with_container_name(container).with_retry(no_retries());
    let source = builder.clone().with_config(timeout, CREDENTIALS_TIMEOUT).build().map_err(invalid)?;
    let builder = builder.with_credentials(Arc::clone(source.credentials()));
    let store = builder.with_config(timeout, CLIENT_TIMEOUT).build().map_err(invalid)?;
    Ok(Box::new(store))
}

/// The log retries by itself, and reports each failure.
fn no_retries() -> RetryConfig {
    RetryConfig { max_retries: 0, ..RetryConfig::default() }
}

fn invalid_settings(provider: &str, variables: &str) -> String {
    format!("failed to set up the {provider} client; check {variables} variables, and the system's root certificates")
}
