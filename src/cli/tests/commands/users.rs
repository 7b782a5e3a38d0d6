//! Tests of `taffrail users`.

use std::fs;

use super::Workspace;
use super::serve::serve;

#[test]
fn users_are_added_and_removed() {
    let workspace = Workspace::new();
    workspace.set_password("bob", "same-password");
    workspace.set_password("ann", "same-password");
    assert_eq!(workspace.ok("users list users"), "ann\nbob\n");
    let text = fs::read_to_string(workspace.path("users")).unwrap();
    let credentials: Vec<_> = text.lines().map(|line| line.split_once(' ').unwrap().0).collect();
    assert_ne!(credentials[1], credentials[3]);
    assert!(!text.contains("same-password"));

    workspace.fails("users set users eve", "stdin has no password");
    workspace.fails("users remove users eve", "users has no user eve");
    workspace.fails("users convert users", "is not a file of plain-text passwords");
    workspace.ok("users remove users bob");
    assert_eq!(workspace.run("users list users --json").json()["user"], "ann");
    assert!(text.starts_with(&fs::read_to_string(workspace.path("users")).unwrap()));

    fs::write(workspace.path("users.lock"), "").unwrap();
    workspace.fails("users remove users ann", "users.lock exists");
    assert!(workspace.path("users.lock").exists());
}

#[test]
#[cfg(unix)]
fn new_file_is_private_and_existing_one_keeps_its_permissions() {
    use std::os::unix::fs::PermissionsExt as _;

    let workspace = Workspace::new();
    let mode = || workspace.path("users").metadata().unwrap().permissions().mode() & 0o777;
    workspace.set_password("ann", "secret");
    assert_eq!(mode(), 0o600);
    fs::set_permissions(workspace.path("users"), fs::Permissions::from_mode(0o640)).unwrap();
    workspace.ok("users remove users ann");
    assert_eq!(mode(), 0o640);
    // A file that everyone can read was not shared on purpose.
    fs::set_permissions(workspace.path("users"), fs::Permissions::from_mode(0o644)).unwrap();
    workspace.set_password("ann", "secret");
    assert_eq!(mode(), 0o600);
}

#[test]
fn plain_text_file_must_be_converted() {
    let workspace = Workspace::new();
    fs::write(workspace.path("repeated"), "ann:a\nann:b\n").unwrap();
    workspace.fails("users convert repeated", "line 2 of repeated repeats the user ann");

    fs::write(workspace.path("users"), "ann:se:cret\n").unwrap();
    fs::write(workspace.path("password"), "se:cret\n").unwrap();
    workspace.fails("serve data --listen 127.0.0.1:0 --users users", "hash them with `taffrail users convert users`");
    workspace.ok("users convert users");
    let (_server, address) = serve(&workspace, "--users users");
    for mechanism in ["plain", "SCRAM-SHA-256", "SCRAM-SHA-512"] {
        let login = format!("--user ann --password-file password --sasl-mechanism {mechanism}");
        workspace.ok(&format!("cluster status --server {address} {login}"));
    }
}
