//! The S3 server.

use std::process::Command;
use std::sync::Arc;
use std::{env, fs};

use object_store::RetryConfig;
use object_store::aws::AmazonS3Builder;
use object_store::prefix::PrefixStore;
use taffrail::tiering::{CloudStore, ObjectStore};
use tempfile::TempDir;

use crate::process::{Process, free_address};
use crate::wait_until;

pub(crate) const BUCKET: &str = "test";
pub(crate) const KEY_ID: &str = "id-of-the-test-key";
pub(crate) const SECRET: &str = "secret-of-the-test-key";

pub(crate) struct Minio {
    process: Option<Process>,
    address: String,
    pub(crate) root: TempDir,
}

impl Minio {
    pub(crate) fn start() -> Self {
        #[allow(deprecated, reason = "the tests use no TLS")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let root = TempDir::with_prefix("taffrail-minio-").unwrap();
        fs::create_dir_all(root.path().join("data").join(BUCKET)).unwrap();
        let mut minio = Self { process: None, address: free_address(), root };
        minio.restart();
        minio
    }

    pub(crate) fn kill(&mut self) {
        self.process.take().unwrap().kill();
    }

    pub(crate) fn restart(&mut self) {
        let mut command = Command::new(env::var_os("MINIO_BIN").expect("MINIO_BIN is not set"));
        command.args(["server", "--quiet", "--address", &self.address]).arg(self.root.path().join("data"));
        command.envs([("MINIO_ROOT_USER", KEY_ID), ("MINIO_ROOT_PASSWORD", SECRET)]);
        command.envs([("MINIO_BROWSER", "off"), ("MINIO_UPDATE", "off")]).env("HOME", self.root.path());
        self.process = Some(Process::start(&mut command, self.root.path().join("minio.txt")));
        let store = self.store("unused");
        wait_until("MinIO answers", || store.list("", None).is_ok());
    }

    pub(crate) fn store(&self, prefix: &str) -> Arc<dyn ObjectStore> {
        let builder = AmazonS3Builder::new()
            .with_endpoint(format!("http://{}", self.address))
            .with_allow_http(true)
            .with_bucket_name(BUCKET)
            .with_access_key_id(KEY_ID)
            .with_secret_access_key(SECRET)
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() });
        Arc::new(CloudStore::new(Arc::new(PrefixStore::new(builder.build().unwrap(), prefix))).unwrap())
    }

    /// Returns a command for the command-line tool, with this server's address and credentials.
    pub(crate) fn cli(&self, arguments: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_taffrail"));
        command.args(arguments.split_whitespace()).env_clear();
        command.env("AWS_ENDPOINT", format!("http://{}", self.address)).env("AWS_ALLOW_HTTP", "true");
        command.envs([("AWS_ACCESS_KEY_ID", KEY_ID), ("AWS_SECRET_ACCESS_KEY", SECRET)]);
        command
    }
}
