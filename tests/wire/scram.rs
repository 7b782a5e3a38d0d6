//! Tests of SCRAM and of salted credentials.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::{Digest as _, Sha256};
use taffrail::testkit::fuzzing;
use taffrail::wire::SaslMechanism::{Plain, ScramSha256, ScramSha512};
use taffrail::wire::{Access, AdminError, Disconnect, Operation, Server, Users};

use super::client::{Client, Request};
use super::operator::{code, connect, connect_through};
use super::{Broker, Cluster, batch, fetch, produce, produce_request};

/// The user of RFC 7677, whose password is `pencil`.
const USERS: &str = "\
    taffrail-users-v1 AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=\n\
    SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:\
    wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU= user\n";
const SALT: &str = "W22ZaJ0SNY7soEsUEjb6gQ==";
const SALTED_PASSWORD: &str = "xKSVEDI6tPlSysH6mUQZOeeOp01r6B3fcJbodRPcYV0=";
const CLIENT_FIRST: &str = "n,,n=user,r=abc";

fn broker() -> Broker {
    Broker::with(|server| server.users(USERS.parse().unwrap()))
}

/// Connects, and selects SCRAM-SHA-256 with the given version of the handshake.
fn handshake(server: &Server, version: i16) -> Client {
    let mut client = Client::connect(server);
    let expected = Request::expected().i16(0).i32(3).string("PLAIN").string("SCRAM-SHA-256").string("SCRAM-SHA-512");
    client.call(&Request::new(17, version).string("SCRAM-SHA-256")).assert_rest(&expected);
    client
}

/// Returns the server's token, or `None` after the one error that all failures must share.
fn send(client: &mut Client, token: &str) -> Option<String> {
    let mut response = client.call(&Request::new(36, 0).bytes(token.as_bytes()));
    let code = response.i16();
    let message = response.string();
    if code == 0 {
        return Some(String::from_utf8(response.bytes().into()).unwrap());
    }
    assert_eq!((code, message.as_str()), (58, "authentication failed: invalid user name or password"));
    assert!(matches!(client.receive(), Err(Disconnect::Unauthenticated)));
    None
}

/// Returns the client's final message, which starts like `template`, and the server's. It does not use the crate's code.
fn final_messages(server_first: &str, template: &str) -> (String, String) {
    let hmac = |key: &[u8], text: &str| {
        Hmac::<Sha256>::new_from_slice(key).unwrap().chain_update(text).finalize().into_bytes().to_vec()
    };
    let without_proof = template.replace("NONCE", server_first[2..].split_once(',').unwrap().0);
    let auth_message = format!("{},{server_first},{without_proof}", &CLIENT_FIRST[3..]);
    let salted_password = BASE64_STANDARD.decode(SALTED_PASSWORD).unwrap();
    let client_key = hmac(&salted_password, "Client Key");
    let signature = hmac(&Sha256::digest(&client_key), &auth_message);
    let proof: Vec<_> = client_key.iter().zip(signature).map(|(left, right)| left ^ right).collect();
    let verifier = BASE64_STANDARD.encode(hmac(&hmac(&salted_password, "Server Key"), &auth_message));
    (format!("{without_proof},p={}", BASE64_STANDARD.encode(proof)), format!("v={verifier}"))
}

#[test]
fn every_mechanism_checks_the_password_and_sets_the_principal() {
    const NAME: &str = "a=2C, é";
    let mut users = Users::new();
    users.set_password(NAME, "secret").unwrap();
    let users = users.encode().parse().unwrap();
    let broker = Broker::with(|server| server.users(users).authorizer(|access: &Access<'_>| access.principal == NAME));
    for mechanism in [Plain, ScramSha256, ScramSha512] {
        assert_eq!(code(connect(&broker.server).authenticate(mechanism, NAME, "wrong")), 58);
        assert_eq!(code(connect(&broker.server).authenticate(mechanism, "bob", "secret")), 58);
        let mut client = connect(&broker.server);
        client.authenticate(mechanism, NAME, "secret").unwrap();
        client.status().unwrap();
    }
}

#[test]
fn authenticator_decides_only_about_plain() {
    let is_valid = |_: &str, password: &str| password == "other";
    let broker = Broker::with(|server| server.authenticator(is_valid));
    assert_eq!(code(connect(&broker.server).authenticate(ScramSha256, "user", "other")), 33);
    let broker = Broker::with(|server| server.authenticator(is_valid).users(USERS.parse().unwrap()));
    for (mechanism, password, expected) in [(Plain, "other", 0), (Plain, "pencil", 58), (ScramSha256, "pencil", 0)] {
        assert_eq!(code(connect(&broker.server).authenticate(mechanism, "user", password)), expected);
    }
}

#[test]
fn proof_must_belong_to_its_exchange() {
    let broker = broker();
    for (template, is_valid) in [
        ("c=biws,r=NONCE", true),
        ("c=biws,r=NONCE,x=extension", true),
        // Older versions of librdkafka send this.
        ("c=biws,r=abcNONCE", true),
        ("c=biws,r=abc", false),
        ("c=eSws,r=NONCE", false),
    ] {
        let mut client = handshake(&broker.server, 1);
        let server_first = send(&mut client, CLIENT_FIRST).unwrap();
        let (client_final, server_final) = final_messages(&server_first, template);
        assert_eq!(send(&mut client, &client_final), is_valid.then_some(server_final), "{template}");

        let mut replaying = handshake(&broker.server, 1);
        send(&mut replaying, CLIENT_FIRST).unwrap();
        assert_eq!(send(&mut replaying, &client_final), None);
    }
}

#[test]
fn malformed_or_unfinished_exchange_grants_nothing() {
    let broker = broker();
    for token in ["", "n,a=root,n=user,r=a", "p=x,,n=user,r=a", "n,,m=x,n=user,r=a", "n,,n=u=2é,r=a", "n,,n=user,r="] {
        assert_eq!(send(&mut handshake(&broker.server, 1), token), None, "{token}");
    }
    let mut client = handshake(&broker.server, 1);
    send(&mut client, CLIENT_FIRST).unwrap();
    client.send(&produce_request(None, -1, "orders", &batch("a")));
    assert!(matches!(client.receive(), Err(Disconnect::Unauthenticated)));
    assert_eq!(broker.log_end_offset(), 0);
}

#[test]
fn oldest_handshake_is_followed_by_bare_messages() {
    let broker = broker();
    let mut client = handshake(&broker.server, 0);
    let mut send = |token: &str| {
        client.send(&Request::expected().raw(token.as_bytes()));
        String::from_utf8(client.try_read_frame().unwrap().unwrap().into()).unwrap()
    };
    let (client_final, server_final) = final_messages(&send(CLIENT_FIRST), "c=biws,r=NONCE");
    assert_eq!(send(&client_final), server_final);
    assert_eq!(produce(&mut client, "orders", &batch("a")), Ok(0));
}

#[test]
fn unknown_users_get_stable_challenges() {
    let broker = broker();
    for (user, salt) in [
        ("user", SALT),
        ("bob", "MTY2ZGowMHhuczNrN3RqYXdjMHgzaWgwZWM="),
        ("eve", "dWhzM3loYWp3YmRjcjgyM3FhbGQyb25keQ=="),
    ] {
        let server_first = send(&mut handshake(&broker.server, 1), &format!("n,,n={user},r=abc")).unwrap();
        assert_eq!(server_first.split_once(',').unwrap().1, format!("s={salt},i=4096"));
    }
}

#[test]
fn client_rejects_a_server_that_lacks_the_credential() {
    let users = USERS.replace(":wfPL", ":AAAA").parse().unwrap();
    let broker = Broker::with(|server| server.users(users));
    let result = connect(&broker.server).authenticate(ScramSha256, "user", "pencil");
    assert!(matches!(result, Err(AdminError::InvalidResponse)), "{result:?}");
}

#[test]
fn principal_from_the_application_does_not_replace_a_login() {
    let is_user = |access: &Access<'_>| access.principal == "user";
    let broker = Broker::with(|server| server.users(USERS.parse().unwrap()).authorizer(is_user));
    let mut client = broker.connect();
    client.connection.set_principal("user");
    client.send(&produce_request(None, -1, "orders", &batch("a")));
    assert!(matches!(client.receive(), Err(Disconnect::Unauthenticated)));

    let mut client = broker.connect();
    client.connection.set_principal("CN=other");
    let mut client = connect_through(client);
    client.authenticate(Plain, "user", "pencil").unwrap();
    client.status().unwrap();
}

#[test]
fn invalid_users_are_rejected_without_showing_secrets() {
    let mut users: Users = USERS.parse().unwrap();
    for (name, password) in [("", "a"), ("a\nb", "a"), ("a", ""), ("a", "a\0")] {
        users.set_password(name, password).unwrap_err();
    }
    assert_eq!(users.encode(), USERS);
    assert_eq!(format!("{users:?}"), r#"{"user"}"#);
    let malformed = "line 2 is not a salted credential and a name";
    for (text, reason) in [
        ("ann:secret".to_owned(), "line 1 is not the header of a users file"),
        (USERS.replace("4096", "4095"), malformed),
        (USERS.replace("4096", "16385"), malformed),
        (USERS.replace("256", "512"), malformed),
        (format!("{USERS}{}", USERS.lines().last().unwrap()), "line 3 repeats the user user"),
    ] {
        let message = text.parse::<Users>().unwrap_err().to_string();
        assert!(message.ends_with(reason), "{message}");
    }
}

/// Returns an `AlterUserScramCredentials` request that sets the password `pencil`, once for each iteration count.
fn upsert(name: &str, mechanism: i8, iterations: &[i32]) -> Request {
    let salt = BASE64_STANDARD.decode(SALT).unwrap();
    let salted_password = BASE64_STANDARD.decode(SALTED_PASSWORD).unwrap();
    let mut request = Request::flexible(51, 0).count(0).count(iterations.len());
    for &count in iterations {
        request = request.compact(name).i8(mechanism).i32(count).compact(&salt).compact(&salted_password).end(1);
    }
    request.end(1)
}

fn delete(name: &str, mechanism: i8) -> Request {
    Request::flexible(51, 0).count(1).compact(name).i8(mechanism).end(1).count(0).end(1)
}

/// Sends a request for one user, and returns the error code.
fn alter(client: &mut Client, request: &Request) -> i16 {
    let mut response = client.call(request);
    let name_bytes = response.skip(6).0[0];
    response.skip(name_bytes.into()).i16()
}

/// Checks the whole description of all users, which therefore has no secrets.
#[track_caller]
fn assert_users(client: &mut Client, names: &[&str]) {
    let mut expected = Request::expected().i16(0).i8(0).count(names.len());
    for name in names {
        expected = expected.compact(name).i16(0).i8(0).count(1).i8(1).i32(4096).end(2);
    }
    client.call(&Request::flexible(50, 0).i8(0).end(1)).skip(5).assert_rest(&expected.end(1));
}

fn log_in(server: &Server) -> Client {
    let mut client = handshake(server, 1);
    let server_first = send(&mut client, CLIENT_FIRST).unwrap();
    send(&mut client, &final_messages(&server_first, "c=biws,r=NONCE").0).unwrap();
    client
}

/// Returns whether the connection survives `ApiVersions`, which needs no permission.
fn is_served(client: &mut Client) -> bool {
    client.send(&Request::new(18, 0));
    client.receive().is_ok()
}

fn users_with_new_password() -> Users {
    let mut users = Users::new();
    users.set_password("user", "new").unwrap();
    users
}

#[test]
fn new_password_of_a_configured_user_ends_its_connections() {
    let broker = broker();
    let mut plain = broker.connect();
    plain.call(&Request::new(17, 1).string("PLAIN"));
    plain.call(&Request::new(36, 0).bytes(b"\0user\0pencil"));
    let mut clients = [plain, log_in(&broker.server)];
    broker.server.set_users(USERS.parse().unwrap());
    assert_eq!(clients.each_mut().map(is_served), [true, true]);

    broker.server.set_users(users_with_new_password());
    for client in &mut clients {
        client.send(&produce_request(None, -1, "orders", &batch("a")));
        assert!(matches!(client.receive(), Err(Disconnect::Unauthenticated)));
    }
    assert_eq!(broker.log_end_offset(), 0);
}

#[test]
fn removing_a_user_spares_only_the_logins_of_the_authenticator() {
    let broker = Broker::with(|server| server.authenticator(|_: &str, _: &str| true).users(USERS.parse().unwrap()));
    let mut plain = connect(&broker.server);
    plain.authenticate(Plain, "user", "other").unwrap();
    let mut scram = log_in(&broker.server);
    broker.server.set_users(Users::new());
    plain.status().unwrap();
    assert!(!is_served(&mut scram));
}

#[test]
fn stored_user_stays_connected_until_it_is_hidden_or_deleted() {
    let broker = Broker::new();
    let server = Server::builder(&broker.log).users(Users::new()).build().unwrap();
    assert_eq!(alter(&mut broker.connect(), &upsert("user", 1, &[4096])), 0);
    let [mut hidden, mut deleted] = [(); 2].map(|()| log_in(&server));
    assert_eq!(alter(&mut broker.connect(), &upsert("user", 1, &[5000])), 0);
    assert_eq!(produce(&mut hidden, "orders", &batch("a")), Ok(0));

    server.set_users(users_with_new_password());
    assert!(!is_served(&mut hidden));
    server.set_users(Users::new());
    assert_eq!(alter(&mut broker.connect(), &delete("user", 1)), 0);
    assert!(!is_served(&mut deleted));
}

#[test]
fn stored_users_are_replicated() {
    let cluster = Cluster::start(1);
    let server = Server::builder(&cluster.logs[2]).users(Users::new()).build().unwrap();
    assert_eq!(alter(&mut cluster.connect(1), &upsert("user", 1, &[4096])), 0);
    assert_users(&mut cluster.connect(2), &["user"]);
    for (mechanism, expected) in [(Plain, 0), (ScramSha256, 0), (ScramSha512, 58)] {
        assert_eq!(code(connect(&server).authenticate(mechanism, "user", "pencil")), expected);
    }
    assert_eq!(fetch(&mut cluster.connect(0), "__cluster_metadata", 0).error, 3);

    // A deletion also stops a login that has begun.
    let mut client = handshake(&server, 1);
    let server_first = send(&mut client, CLIENT_FIRST).unwrap();
    assert_eq!(alter(&mut cluster.connect(0), &delete("user", 1)), 0);
    assert_users(&mut cluster.connect(2), &[]);
    assert_eq!(send(&mut client, &final_messages(&server_first, "c=biws,r=NONCE").0), None);
}

#[test]
fn only_valid_alterations_are_stored_and_survive_a_crash() {
    let broker = broker();
    let mut client = log_in(&broker.server);
    for (request, expected) in [
        (upsert("ann", 1, &[4096]), 0),
        (upsert("ann", 1, &[4095]), 93),
        (upsert("ann", 1, &[16_385]), 93),
        (upsert("ann", 1, &[-1]), 93),
        (upsert("ann", 1, &[5000, 6000]), 92),
        (upsert("ann", 0, &[4096]), 33),
        // The salted password is too short for SHA-512.
        (upsert("ann", 2, &[4096]), 93),
        (upsert("", 1, &[4096]), 93),
        (delete("ann", 2), 91),
        // This user is in the server's configuration.
        (upsert("user", 1, &[4096]), 93),
        (delete("user", 1), 93),
    ] {
        assert_eq!(alter(&mut client, &request), expected);
    }
    assert_users(&mut client, &["ann", "user"]);
    let describe = |count| Request::flexible(50, 0).count(count);
    assert_eq!(client.call(&describe(1).compact("bob").end(2)).skip(13).i16(), 91);
    assert_eq!(client.call(&describe(2).compact("ann").end(1).compact("ann").end(2)).skip(13).i16(), 92);
    assert_users(&mut broker.crash().connect(), &["ann"]);
}

#[test]
fn requests_for_users_are_authorized() {
    let broker = Broker::new();
    let connect_without = |operation| {
        let authorizer = move |access: &Access<'_>| access.operation != operation;
        Client::connect(&Server::builder(&broker.log).authorizer(authorizer).build().unwrap())
    };
    let mut client = connect_without(Operation::Describe);
    assert_eq!(alter(&mut client, &upsert("ann", 1, &[4096])), 0);
    let denied = Request::expected().i16(31).i8(0).count(0).end(1);
    client.call(&Request::flexible(50, 0).i8(0).end(1)).skip(5).assert_rest(&denied);

    let mut client = connect_without(Operation::Alter);
    for request in [upsert("bob", 1, &[4096]), delete("ann", 1), delete("bob", 1)] {
        assert_eq!(alter(&mut client, &request), 31);
    }
    assert_users(&mut client, &["ann"]);
}

#[test]
fn fuzzer_reaches_every_message() {
    for mechanism in 0..3 {
        assert!(fuzzing::sasl(&[mechanism, 0, 0, 0]));
    }
    for message in 0..4 {
        for position in [0, 3, 255] {
            assert!(!fuzzing::sasl(&[1, message, position, 0, b'9']));
        }
    }
    assert_eq!(fuzzing::wire(include_bytes!("../data/scram-requests.bin")).invalid_requests, 0);
}
