//! Tests of certificates that expire.

use rustls::version::{TLS12, TLS13};

use super::{MUTUAL_TLS, connect_tls, is_served, start, workspace};
use crate::certificates::connect_and_let_expire;

#[test]
fn expired_certificate_keeps_neither_its_session_nor_its_connection() {
    let workspace = workspace();
    let (_server, address) = start(&workspace, MUTUAL_TLS);
    let (clients, streams) = connect_and_let_expire("node-1", |certificate| {
        let clients = [&TLS12, &TLS13].map(|version| super::tls_client(version, certificate));
        let mut streams = clients.each_ref().map(|client| connect_tls(&address, client));
        streams.iter_mut().all(is_served).then_some((clients, streams))
    });
    let resumed = clients.map(|client| is_served(&mut connect_tls(&address, &client)));
    let continued = streams.map(|mut stream| is_served(&mut stream));
    assert_eq!((resumed, continued), ([false; 2], [false; 2]));
}
