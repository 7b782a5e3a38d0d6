//! Tests of the URLs and the credentials of `--store`.

use std::thread;
use std::time::{Duration, Instant};

use super::{Run, Workspace};
use crate::fake_server::{FakeServer, error_response, response};

/// Runs a restore that must fail without showing a credential, and returns its error.
fn restore_error(url: &str, environment: &[(&str, &str)]) -> String {
    let workspace = Workspace::new();
    let mut command = workspace.command(&format!("restore restored --rehearse --store {url}"));
    let run = Run::of(command.env_clear().envs(environment.iter().copied()), b"");
    assert_eq!(run.code, Some(1), "{run:?}");
    assert!(!format!("{run:?}").contains("secret"), "{run:?}");
    run.stderr
}

#[test]
fn rejected_urls_are_not_repeated() {
    for (url, expected) in [
        ("s3://id:secret@bucket/prefix", "must not have a user"),
        ("s3://id:1/secret@bucket", "must not have a user"),
        ("az://container?sig=secret", "must not have a user"),
        ("s3://id:secret", "URL is invalid"),
        ("https://host/secret", "URL is invalid"),
        ("file://id:secret@host/path", "URL is invalid"),
        ("s3:/id:secret@bucket", "URL is invalid"),
        ("s3:///prefix", "URL is invalid"),
        if cfg!(windows) {
            ("file:///C:/no/such%20bucket", r"C:\no\such bucket")
        } else {
            ("file:///no/such%20bucket", "/no/such bucket")
        },
        ("missing", "directory does not exist"),
    ] {
        let error = restore_error(url, &[]);
        assert!(error.contains(expected), "{url}: {error}");
    }
}

#[test]
fn rejected_settings_are_not_repeated() {
    assert!(restore_error("s3://bucket", &[("AWS_ACCESS_KEY_ID", "secret")]).contains("AWS_SECRET_ACCESS_KEY"));
    assert!(restore_error("gs://bucket", &[("GOOGLE_SERVICE_ACCOUNT_KEY", "\"secret\"")]).contains("GOOGLE_*"));
    assert!(restore_error("az://bucket", &[]).contains("AZURE_STORAGE_ACCOUNT_NAME"));
}

#[test]
fn credentials_come_from_the_environment() {
    let server = FakeServer::start(&[&error_response(403, "AccessDenied")]);
    let endpoint = server.url();
    let environment = [
        ("AWS_ENDPOINT", endpoint.as_str()),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_ACCESS_KEY_ID", "secret-id"),
        ("AWS_SECRET_ACCESS_KEY", "secret-key"),
        ("AZURE_STORAGE_ENDPOINT", &endpoint),
        ("AZURE_ALLOW_HTTP", "true"),
        ("AZURE_STORAGE_ACCOUNT_NAME", "account"),
        ("AZURE_STORAGE_SAS_TOKEN", "sig=secret-id"),
    ];
    for url in ["s3://bucket/a/b", "az://bucket/a/b"] {
        let error = restore_error(url, &environment);
        assert!(error.contains(&format!("{url}/metadata")) && error.contains("403 (AccessDenied)"), "{error}");
        let requests = server.requests();
        assert_eq!(requests.len(), 1);
        assert!(requests[0].starts_with("GET /bucket/a/b/metadata") && requests[0].contains("secret-id"));
    }
}

/// Runs a restore from each provider, with a server in place of the store and of every source of credentials.
fn errors_without_credentials(responses: &[&str]) -> [String; 3] {
    thread::scope(|scope| {
        let restores = ["s3://bucket", "gs://bucket", "az://bucket"].map(|url| {
            scope.spawn(move || {
                let server = FakeServer::start(responses);
                let endpoint = server.url();
                let address = endpoint.trim_start_matches("http://");
                let environment = [
                    ("AWS_ENDPOINT", endpoint.as_str()),
                    ("AWS_METADATA_ENDPOINT", &endpoint),
                    ("GOOGLE_BASE_URL", &endpoint),
                    ("GCE_METADATA_HOST", address),
                    ("GCE_METADATA_IP", address),
                    ("AZURE_STORAGE_ENDPOINT", &endpoint),
                    ("AZURE_STORAGE_ACCOUNT_NAME", "account"),
                    ("AZURE_MSI_ENDPOINT", &endpoint),
                ];
                restore_error(url, &environment)
            })
        });
        restores.map(|restore| restore.join().unwrap())
    })
}

#[test]
fn missing_role_is_not_reported_as_an_outage() {
    let identity = r#"{"error":"invalid_request","error_description":"Identity not found"}"#;
    for (status, body, expected) in [
        (404, "<html>404 - Not Found</html>", "a role"),
        (404, "The service account was not found", "The service account was not found"),
        (400, identity, "(invalid_request): Identity not found"),
    ] {
        for error in errors_without_credentials(&[&response(status, &[], body)]) {
            assert!(error.contains("cannot get credentials") && error.contains(expected), "{error}");
            assert!(!error.contains("retry"), "{error}");
        }
    }
}

#[test]
fn stalled_request_for_credentials_ends_within_seconds() {
    let start = Instant::now();
    for error in errors_without_credentials(&["", &response(403, &[], "")]) {
        assert!(error.contains("HTTP status 403"), "{error}");
    }
    // The shortest limit of a request to the store itself is 30 s.
    assert!(start.elapsed() < Duration::from_secs(25));
}

#[test]
fn invalid_settings_are_not_reported_as_outages() {
    for (endpoint, key_id, expected) in [
        ("localhost:1", "secret", "not a full URL"),
        ("127.0.0.1:1", "secret", "not a full URL"),
        ("localhost", "secret", "not a full URL"),
        ("https://127.0.0.1:1", "secret\n", "such as a newline"),
        ("http://127.0.0.1:1", "secret", "AWS_ALLOW_HTTP"),
    ] {
        let environment =
            [("AWS_ENDPOINT", endpoint), ("AWS_ACCESS_KEY_ID", key_id), ("AWS_SECRET_ACCESS_KEY", "secret")];
        let error = restore_error("s3://bucket", &environment);
        assert!(error.contains(expected) && error.contains("correct the settings"), "{endpoint}: {error}");
    }
}
