//! Tests the clients of the three cloud providers that the command includes, behind a `CloudStore`. The library itself
//! enables no provider. A fake server answers the requests; `src/cli/tests/minio` uses a real one.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[expect(dead_code, reason = "the example of `CloudStore` must compile, but needs a bucket to run")]
#[allow(deprecated, reason = "the build has only this TLS provider")]
#[path = "../../../../examples/snippets/s3.rs"]
mod s3_example;
mod server;

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::{GcpCredential, GoogleCloudStorageBuilder};
use object_store::{ClientOptions, RetryConfig, StaticCredentialProvider};
use taffrail::tiering::{CloudStore, ObjectStore as _, ObjectVersion, PutCondition, PutOutcome};

use self::server::{DISCONNECT, FakeServer, error_response, response};

const PROVIDERS: [fn(&str) -> CloudStore; 3] = [s3, gcs, azure];

fn client_options() -> ClientOptions {
    #[allow(deprecated, reason = "the tests use no TLS")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    // The second option saves loading the system's certificates.
    ClientOptions::new().with_allow_http(true).with_allow_invalid_certificates(true)
}

fn no_retries() -> RetryConfig {
    RetryConfig { max_retries: 0, ..RetryConfig::default() }
}

fn s3(url: &str) -> CloudStore {
    let builder = AmazonS3Builder::new()
        .with_endpoint(url)
        .with_bucket_name("bucket")
        .with_access_key_id("secret-id")
        .with_secret_access_key("secret-key")
        .with_token("secret-token")
        .with_client_options(client_options())
        .with_retry(no_retries());
    CloudStore::new(Arc::new(builder.build().unwrap())).unwrap()
}

fn gcs(url: &str) -> CloudStore {
    let builder = GoogleCloudStorageBuilder::new()
        .with_base_url(url)
        .with_bucket_name("bucket")
        .with_credentials(Arc::new(StaticCredentialProvider::new(GcpCredential { bearer: "secret-token".to_owned() })))
        .with_client_options(client_options())
        .with_retry(no_retries());
    CloudStore::new(Arc::new(builder.build().unwrap())).unwrap()
}

fn azure(url: &str) -> CloudStore {
    let builder = MicrosoftAzureBuilder::new()
        .with_endpoint(url.to_owned())
        .with_account("account")
        .with_container_name("bucket")
        .with_sas_authorization([("sig".to_owned(), "secret-signature".to_owned())])
        .with_client_options(client_options())
        .with_retry(no_retries());
    CloudStore::new(Arc::new(builder.build().unwrap())).unwrap()
}

fn put(store: &CloudStore, condition: &PutCondition) -> io::Result<PutOutcome> {
    store.put("key", &["value".into()], condition)
}

#[track_caller]
fn assert_all_requests_fail(store: &CloudStore, kind: ErrorKind, message: &str) {
    let errors = [
        store.get("key", None).unwrap_err(),
        put(store, &PutCondition::IfAbsent).unwrap_err(),
        store.list("", None).unwrap_err(),
        store.delete(&["key".to_owned()]).unwrap_err(),
    ];
    for error in &errors {
        assert_eq!((error.kind(), error.to_string().as_str()), (kind, message), "{store}: {errors:?}");
    }
    assert!(!format!("{store} {store:?} {errors:?}").contains("secret"));
}

#[test]
fn works_inside_the_runtime_of_an_application() {
    for mut builder in [tokio::runtime::Builder::new_current_thread(), tokio::runtime::Builder::new_multi_thread()] {
        let server = FakeServer::start(&[&response(200, &["etag: \"1\""], "value")]);
        let url = server.url();
        let runtime = builder.build().unwrap();
        let task = runtime.spawn(async move { s3(&url).get("key", None) });
        assert_eq!(runtime.block_on(task).unwrap().unwrap().unwrap().bytes, "value");
    }
}

#[test]
fn errors_have_the_status_and_the_code() {
    for (status, code, kind, message) in [
        (403, "SignatureDoesNotMatch", ErrorKind::PermissionDenied, "HTTP status 403 (SignatureDoesNotMatch)"),
        (401, "", ErrorKind::PermissionDenied, "HTTP status 401"),
        (400, "ExpiredToken", ErrorKind::PermissionDenied, "HTTP status 400 (ExpiredToken)"),
        (404, "NoSuchBucket", ErrorKind::NotFound, "the bucket does not exist"),
        (404, "ContainerNotFound", ErrorKind::NotFound, "the bucket does not exist"),
        (503, "SlowDown", ErrorKind::Other, "HTTP status 503 (SlowDown)"),
        (500, "secret-token", ErrorKind::Other, "HTTP status 500"),
        (501, "NotImplemented", ErrorKind::Unsupported, "HTTP status 501 (NotImplemented)"),
        (301, "PermanentRedirect", ErrorKind::Other, "the bucket is in another region"),
    ] {
        let server = FakeServer::start(&[&error_response(status, code)]);
        for provider in PROVIDERS {
            assert_all_requests_fail(&provider(&server.url()), kind, message);
            assert_eq!(server.requests().len(), 4);
        }
    }
}

fn explained_error(status: u16, code: &str, message: &str) -> String {
    response(status, &[], &format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>"))
}

#[test]
fn errors_have_the_words_of_the_store() {
    let disabled = "arn:aws:kms:eu-west-1:111122223333:key/1234abcd-12ab is disabled.";
    let archived = "This operation is not permitted on an archived blob.";
    let denied = "User: arn:aws:iam::1:role/log is not authorized to perform: s3:GetObject";
    for (status, code, message, kind, expected) in [
        (400, "KMS.DisabledException", disabled, ErrorKind::InvalidInput, disabled),
        (409, "BlobArchived", &format!("{archived}\nRequestId:7\nTime:now"), ErrorKind::InvalidInput, archived),
        (403, "InvalidObjectState", "It is archived", ErrorKind::InvalidInput, "It is archived"),
        (412, "LeaseIdMissing", "It has a lease", ErrorKind::InvalidInput, "It has a lease"),
        (403, "AccessDenied", denied, ErrorKind::PermissionDenied, denied),
        (400, "KMS.ThrottlingException", "Rate exceeded", ErrorKind::Other, "Rate exceeded"),
        (400, "RequestTimeout", "It&apos;s \u{1b}[2Jidle", ErrorKind::Other, r"It's \u{1b}[2Jidle"),
        (400, "BadThing", "Not AKIAIOSFODNN7EXAMPLE, sig=secret", ErrorKind::InvalidInput, "Not ... ..."),
        (400, "BadThing", "Not wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY", ErrorKind::InvalidInput, "Not ..."),
        (400, "BadThing", "Not 3f2a9c1e-0000-4000-8000-0123456789ab", ErrorKind::InvalidInput, "Not ..."),
    ] {
        let server = FakeServer::start(&[&explained_error(status, code, message)]);
        for provider in PROVIDERS {
            let expected = format!("HTTP status {status} ({code}): {expected}");
            assert_all_requests_fail(&provider(&server.url()), kind, &expected);
        }
    }
}

#[test]
fn key_that_the_client_cannot_list_is_named() {
    let server = FakeServer::start(&[&listing(7..8, false).replace("<Key>7</Key><Size>1", "<Key>.</Key><Size>1")]);
    let error = s3(&server.url()).list("", None).unwrap_err();
    assert!(error.kind() == ErrorKind::InvalidInput && error.to_string().contains("the key \".\""), "{error}");
}

#[test]
fn urls_lose_their_credentials() {
    let store = s3("http://user:secret@127.0.0.1:1").name("https://user:secret@host/bucket?sig=secret");
    assert_eq!(store.to_string(), "https://host/bucket");
    assert_all_requests_fail(&store, ErrorKind::Other, "the connection was refused");
}

#[test]
fn hanging_requests_time_out() {
    let timeout = Duration::from_millis(100);
    let silent = FakeServer::start(&[""]);
    assert_all_requests_fail(&s3(&silent.url()).timeout(timeout), ErrorKind::TimedOut, "the request timed out");

    // The declared length must not be allocated.
    let stalled = FakeServer::start(&["HTTP/1.1 200 OK\r\ncontent-length: 1000000000000000\r\n\r\nstart"]);
    assert_eq!(s3(&stalled.url()).timeout(timeout).get("key", None).unwrap_err().kind(), ErrorKind::TimedOut);
}

#[test]
fn lost_connection_is_retried_once() {
    let server = FakeServer::start(&[DISCONNECT, &response(200, &[], "value"), DISCONNECT]);
    let store = s3(&server.url());
    assert_eq!(store.get("key", None).unwrap().unwrap().bytes, "value");
    assert_all_requests_fail(&store, ErrorKind::ConnectionAborted, "the connection was lost");
    assert_eq!(server.requests().len(), 10);
}

#[test]
fn throttled_writes_wait_for_their_turn() {
    let throttled = error_response(429, "SlowDown");
    let written = response(200, &["etag: \"1\""], "");
    let server = FakeServer::start(&[&throttled, &written, &throttled, &error_response(412, "PreconditionFailed")]);
    let store = gcs(&server.url());
    assert!(matches!(put(&store, &PutCondition::Always), Ok(PutOutcome::Written(_))));
    assert_eq!(put(&store, &PutCondition::IfAbsent).unwrap(), PutOutcome::ConditionFailed);
    assert_eq!(server.requests().len(), 4);
}

#[test]
fn missing_object_and_range_are_not_errors() {
    for provider in PROVIDERS {
        let server = FakeServer::start(&[&error_response(404, "NoSuchKey"), &error_response(416, "InvalidRange")]);
        let store = provider(&server.url());
        assert_eq!(store.get("key", None).unwrap(), None);
        assert_eq!(store.get("key", Some(5..9)).unwrap().unwrap().bytes, "");
    }
}

#[test]
fn only_the_stores_own_answer_means_that_a_range_is_after_the_end() {
    let server = FakeServer::start(&[&response(416, &[], "<html>proxy</html>"), &error_response(416, "InvalidRange")]);
    let store = s3(&server.url());
    assert_eq!(store.get("key", Some(5..9)).unwrap_err().kind(), ErrorKind::Other);
    assert_eq!(store.get("key", None).unwrap_err().kind(), ErrorKind::Other);
}

#[test]
fn listing_that_repeats_its_page_ends() {
    let server = FakeServer::start(&[&listing(1..5, true)]);
    let error = s3(&server.url()).list("", None).unwrap_err();
    assert!(error.to_string().contains("repeats itself") && server.requests().len() == 3, "{error}");
}

#[test]
fn only_the_stores_own_answer_means_that_a_key_is_missing() {
    let json = r#"{"error":{"code":404}}"#;
    let other_code = "<Error><Code>ResourceNotFound</Code></Error>";
    for body in
        ["", "<html><h1>404 Not Found</h1></html>", "404 page not found", "No such object here", json, other_code]
    {
        let server = FakeServer::start(&[&response(404, &[], body)]);
        for provider in PROVIDERS {
            let store = provider(&server.url());
            let errors = [
                store.get("key", None).unwrap_err(),
                put(&store, &PutCondition::IfVersion(ObjectVersion("\"abc\"\n17".to_owned()))).unwrap_err(),
                store.list("", None).unwrap_err(),
                store.delete(&["key".to_owned()]).unwrap_err(),
            ];
            for error in errors {
                assert!(error.kind() == ErrorKind::Other && error.to_string().contains("proxy"), "{store}: {error}");
            }
        }
    }
    let server = FakeServer::start(&[&error_response(404, "BlobNotFound")]);
    assert_eq!(azure(&server.url()).get("key", None).unwrap(), None);
}

/// Returns the response of GCS or Azure to a bulk deletion of one key.
fn bulk_response(id: &str, status: &str, body: &str) -> String {
    let answer = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let part = format!("--end\r\nContent-Type: application/http\r\nContent-ID: {id}\r\n\r\n{answer}\r\n--end--\r\n");
    response(200, &["content-type: multipart/mixed; boundary=end"], &part)
}

#[test]
fn bulk_deletion_tells_a_missing_key_from_a_missing_bucket() {
    let from_gcs = |message| {
        bulk_response("<response-id+0>", "404 Not Found", &format!(r#"{{"error":{{"message":"{message}"}}}}"#))
    };
    let from_azure = |subject| bulk_response("0", &format!("404 The specified {subject} does not exist."), "");
    let responses = [
        [from_gcs("No such object: bucket/key"), from_gcs("The specified bucket does not exist.")],
        [from_azure("blob"), from_azure("container")],
    ];
    for (provider, [no_key, no_bucket]) in [gcs, azure].into_iter().zip(responses) {
        let server = FakeServer::start(&[&no_key, &no_bucket]);
        let store = provider(&server.url());
        store.delete(&["key".to_owned()]).unwrap();
        assert_eq!(store.delete(&["key".to_owned()]).unwrap_err().to_string(), "the bucket does not exist");
    }
}

#[test]
fn each_provider_gets_its_own_condition() {
    let conditions = ["if-match: \"abc\"", "x-goog-if-generation-match: 17", "if-match: \"abc\""];
    for (provider, header) in PROVIDERS.into_iter().zip(conditions) {
        let server = FakeServer::start(&[
            &response(200, &["etag: \"abc\"", "x-goog-generation: 17", "x-amz-version-id: null"], "value"),
            &response(200, &["etag: \"abc\"", "x-goog-generation: 17"], ""),
            &error_response(412, "PreconditionFailed"),
            &error_response(404, "NoSuchKey"),
            &error_response(409, "ConditionalRequestConflict"),
        ]);
        let store = provider(&server.url());
        let version = store.get("key", None).unwrap().unwrap().version;
        let if_version = PutCondition::IfVersion(version.clone());
        assert_eq!(put(&store, &if_version).unwrap(), PutOutcome::Written(version));
        assert!(server.requests()[1].contains(header), "{store}");
        for condition in [&if_version, &if_version, &if_version, &PutCondition::IfAbsent] {
            assert_eq!(put(&store, condition).unwrap(), PutOutcome::ConditionFailed, "{store}");
        }
        assert!(put(&store, &PutCondition::Always).is_err());
    }
}

#[test]
fn denied_key_fails_a_bulk_deletion() {
    let error = "<Error><Key>key</Key><Code>AccessDenied</Code><Message>secret</Message></Error>";
    let server = FakeServer::start(&[&response(200, &[], &format!("<DeleteResult>{error}</DeleteResult>"))]);
    let error = s3(&server.url()).delete(&["key".to_owned()]).unwrap_err();
    assert_eq!((error.kind(), error.to_string().as_str()), (ErrorKind::PermissionDenied, "error code AccessDenied"));
}

fn listing(numbers: impl Iterator<Item = u32>, has_more: bool) -> String {
    let attributes = "<Size>1</Size><LastModified>2023-11-14T22:13:20Z</LastModified>";
    let entries: Vec<_> = numbers.map(|key| format!("<Contents><Key>{key}</Key>{attributes}</Contents>")).collect();
    let token = if has_more { "<NextContinuationToken>next</NextContinuationToken>" } else { "" };
    response(200, &[], &format!("<ListBucketResult>{}{token}</ListBucketResult>", entries.concat()))
}

#[test]
fn listing_reads_further_pages_only_if_they_are_unsorted() {
    let expected: Vec<_> = (1000..2000).map(|number| number.to_string()).collect();
    let sorted = FakeServer::start(&[&listing(1000..2000, true), &listing(2000..2005, false)]);
    let unsorted = FakeServer::start(&[&listing((1005..2005).rev(), true), &listing(1000..1005, false)]);
    for (server, requests) in [(sorted, 1), (unsorted, 2)] {
        assert_eq!(s3(&server.url()).list("", None).unwrap(), expected);
        assert_eq!(server.requests().len(), requests);
    }
}

#[test]
fn each_page_of_a_listing_has_its_own_time_limit() {
    let (empty, last) = (listing(0..0, true), listing(7..8, false));
    let mut pages = vec![empty.as_str(); 64];
    pages.push(&last);
    let server = FakeServer::with_delay(&pages, Duration::from_millis(25));
    assert_eq!(s3(&server.url()).timeout(Duration::from_secs(1)).list("", None).unwrap(), ["7"]);

    for pages in [&[empty.as_str(), ""][..], &[&empty]] {
        let stalled_or_endless = FakeServer::start(pages);
        let store = s3(&stalled_or_endless.url()).timeout(Duration::from_millis(10));
        assert_eq!(store.list("", None).unwrap_err().kind(), ErrorKind::TimedOut);
    }
}
