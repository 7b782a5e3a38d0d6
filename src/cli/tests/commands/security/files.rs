//! Users, passwords, grants and certificates, as people save or type them.

use std::fs;

use super::grants::allowed;
use super::{MUTUAL_TLS, log_in, start, workspace};
use crate::certificates::{both_authorities, file};
use crate::input::saved_forms;

/// Adds a form with spaces around each line, which mean nothing in these files.
fn forms(text: &str) -> Vec<(&'static str, Vec<u8>)> {
    let mut forms = saved_forms(text);
    forms.push(("spaces", format!(" {}", text.replace('\n', " \n ")).into()));
    forms
}

#[test]
fn comment_in_a_file_of_passwords_is_not_a_user() {
    let workspace = workspace();
    for (form, contents) in forms("#carl:old password\n# The shop\nann : secret\n") {
        fs::write(workspace.path("users"), contents).unwrap();
        workspace.ok("users convert users");
        assert_eq!(workspace.ok("users list users"), "ann\n", "{form}");
    }
    let (_server, address) = start(&workspace, "--users users");
    assert!(log_in(&address, "ann").is_some());
}

#[test]
fn doubtful_line_in_a_file_of_passwords_is_refused() {
    let workspace = workspace();
    for (line, cause) in [
        (&b"bob:secret # until May"[..], "a comment needs a line of its own"),
        (b"//carl:secret", "a comment starts with #"),
        (b";carl:secret", "a comment starts with #"),
        (b"User:bob:secret", "without Kafka's prefix"),
        (b"bob:$apr1$salt$hash", "not its hash"),
        (b"\"bob:secret\"", "without quotes"),
        (b"bob:\"secret\"", "without quotes"),
        (b"bob:s\xe9cret", "not valid UTF-8"),
    ] {
        fs::write(workspace.path("users"), [b"ann:secret\n", line].concat()).unwrap();
        workspace.fails("users convert users", cause);
        workspace.fails("users convert users", "line 2 of users");
    }
}

#[test]
fn comment_that_was_converted_to_a_user_cannot_log_in() {
    let workspace = workspace();
    for name in ["ann", "carl", "dora"] {
        workspace.set_password(name, "secret");
    }
    let text = fs::read_to_string(workspace.path("users")).unwrap();
    let text = text.replace(" carl\n", " #carl\n").replace(" dora\n", " \u{feff}#dora\n");
    fs::write(workspace.path("users"), text).unwrap();
    let (_server, address) = start(&workspace, "--users users");
    assert!(log_in(&address, "#carl").is_none() && log_in(&address, "\u{feff}#dora").is_none());
    assert!(log_in(&address, "ann").is_some());
    workspace.run_with_input("users set users #carl", b"secret\n").refused("must not start with #");
}

#[test]
fn users_file_does_not_depend_on_how_it_was_saved() {
    let workspace = workspace();
    workspace.set_password("zoë", "secret");
    let text = fs::read_to_string(workspace.path("users")).unwrap();
    for (form, contents) in forms(&format!("# Owner: ops\n{text}")) {
        fs::write(workspace.path("users"), contents).unwrap();
        assert_eq!(workspace.ok("users list users"), "zoë\n", "{form}");
    }
    let users: taffrail::wire::Users = format!("\u{feff}{}", text.replace('\n', " \r\n")).parse().unwrap();
    assert!(users.names().eq(["zoë"]));
}

#[test]
fn password_does_not_depend_on_how_it_was_saved() {
    let workspace = workspace();
    let forms = forms("secret\n");
    for (index, (_, contents)) in forms.iter().enumerate() {
        workspace.run_with_input(&format!("users set users user-{index}"), contents).success();
    }
    let (_server, address) = start(&workspace, "--users users");
    for (index, (form, contents)) in forms.iter().enumerate() {
        assert!(log_in(&address, &format!("user-{index}")).is_some(), "{form}");
        fs::write(workspace.path("password"), contents).unwrap();
        workspace.ok(&format!("topics --server {address} --user user-0 --password-file password"));
    }
}

#[test]
fn grants_are_accepted_in_their_usual_spellings() {
    let workspace = workspace();
    workspace.set_password("bob", "secret");
    let lines = ["read,write topic orders User:bob", "read, write topic orders bob", "READ ,Write\tTOPIC orders bob"];
    let typed = lines.map(|line| (line, line.into()));
    for (form, contents) in typed.into_iter().chain(forms("read,write topic orders bob\n# The end\n")) {
        fs::write(workspace.path("grants"), contents).unwrap();
        let (_server, address) = start(&workspace, "--users users --grants grants");
        assert_eq!(allowed(&mut log_in(&address, "bob").unwrap(), "orders"), "fetch produce producer-id", "{form}");
    }
    let (_server, address) = start(&workspace, "--users users --grants grants --admin User:bob");
    assert!(allowed(&mut log_in(&address, "bob").unwrap(), "orders").contains("elect"));
}

#[test]
fn grant_that_would_match_nothing_is_refused() {
    let workspace = workspace();
    workspace.set_password("ann", "secret");
    // If the grants are accepted, the lock makes the command fail too.
    let _log = workspace.open();
    for (line, cause) in [
        ("read topic orders *", "no wildcard"),
        ("read topic orders User:*", "no wildcard"),
        ("read topic orders ann, bob", "only one user"),
        ("read topic orders \"ann\"", "quotes"),
        ("read topic orders CN=ann, O=Example", "CN=ann,O=Example"),
        ("read topic orders,invoices ann", "only one name"),
        ("read group 'billing' ann", "quotes"),
    ] {
        fs::write(workspace.path("grants"), line).unwrap();
        workspace.fails("serve data --listen 0 --users users --grants grants", cause);
    }
}

#[test]
fn certificates_do_not_depend_on_how_they_were_saved() {
    let workspace = workspace();
    let files =
        [("ca.pem", both_authorities()), ("node-0.pem", file("node-0.pem")), ("node-0.key", file("node-0.key"))];
    let files = files.map(|(name, contents)| (name, forms(str::from_utf8(&contents).unwrap())));
    for index in 0..files[0].1.len() {
        for (name, forms) in &files {
            fs::write(workspace.path(name), &forms[index].1).unwrap();
        }
        let (_server, address) = start(&workspace, MUTUAL_TLS);
        let tls = "--tls-ca ca.pem --tls-cert node-0.pem --tls-key node-0.key --tls-server-name taffrail-node-0";
        workspace.ok(&format!("topics --server {address} {tls}"));
    }
}

#[test]
fn malformed_certificate_is_explained_without_its_contents() {
    let workspace = workspace();
    let key_and_chain = [file("node-0.key"), file("node-0.pem")].concat();
    let one_line = key_and_chain.iter().map(|byte| if *byte == b'\n' { b' ' } else { *byte }).collect();
    fs::write(workspace.path("key"), file("node-0.key")).unwrap();
    for (chain, cause) in [
        (one_line, "line breaks"),
        (b"\x30\x82\x01\x00".to_vec(), "convert it to PEM"),
        ([file("ca.pem"), file("node-0.pem")].concat(), "before those of its authorities"),
    ] {
        fs::write(workspace.path("chain"), chain).unwrap();
        let run = workspace.run("serve data --listen 127.0.0.1:0 --tls-cert chain --tls-key key");
        run.refused(cause);
        assert!(run.stderr.len() < 400, "{run:?}");
    }
}
