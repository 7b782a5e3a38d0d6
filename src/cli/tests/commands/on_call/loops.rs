//! Runs each procedure against each of the guide's loops, and then restarts the service.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use serde_json::Value;

use super::service::{self, Loop, Node, Shop};
use super::{wait_for, wait_until};
use crate::Workspace;

#[test]
fn procedures_work_with_a_loop_that_handles_one_record_after_another() {
    be_on_call(Loop::OneAfterAnother);
}

#[test]
fn procedures_work_with_concurrent_handlers() {
    be_on_call(Loop::Concurrent);
}

#[test]
fn procedures_work_with_an_exactly_once_loop() {
    be_on_call(Loop::ExactlyOnce);
}

fn be_on_call(kind: Loop) {
    let (workspace, shop) = (Workspace::new(), Arc::default());
    let mut operator = Operator { kind, workspace, shop, nodes: Vec::new(), expected: BTreeMap::new(), placed: 0 };
    operator.start_service();
    operator.skip_stuck_order();
    operator.send_dead_letter_back();
    operator.replay_from_a_time();
    operator.ask("configure", "orders --retention 1d --write");
    operator.stop_service_during_an_order();

    operator.start_service();
    let topics = operator.ask("topics", "");
    let orders = topics.iter().find(|topic| topic["topic"] == "orders").unwrap();
    assert_eq!(orders["retention_ms"], 86_400_000);
    operator.order_tea();
    operator.check_invoices();
}

struct Operator {
    kind: Loop,
    workspace: Workspace,
    shop: Arc<Shop>,
    nodes: Vec<Node>,
    /// How often each order must be billed. Only the exactly-once loop may not bill it more often.
    expected: BTreeMap<String, usize>,
    placed: usize,
}

impl Operator {
    fn start_service(&mut self) {
        self.nodes = service::start(&self.workspace.path(""), self.kind, &self.shop);
        wait_until("three members", || {
            self.ask("groups", "").iter().any(|group| group["members"] == 3 && group["state"] == "stable")
        });
    }

    /// Runs `command` with `--server` and `--json`.
    #[track_caller]
    fn ask(&self, command: &str, arguments: &str) -> Vec<Value> {
        let address = &self.nodes[self.placed % 3].address;
        self.workspace.run(&format!("{command} --server {address} --json {arguments}")).success().json_lines()
    }

    /// Returns an order that differs from all others, and expects one invoice for it.
    fn new_order(&mut self, customer: usize, product: &str) -> String {
        self.placed += 1;
        let order = format!("customer{customer} {product} {}", self.placed);
        self.expected.insert(order.clone(), 1);
        order
    }

    /// Places orders in all partitions, and returns them.
    fn order_tea(&mut self) -> Vec<String> {
        let orders: Vec<_> = (0..20).map(|customer| self.new_order(customer, "tea")).collect();
        self.nodes[0].place(&orders);
        orders
    }

    /// Waits until the group has no lag, and compares the invoices with the orders.
    #[track_caller]
    fn check_invoices(&self) {
        wait_until("the group has no lag", || self.ask("groups", "fulfilment").iter().all(|row| row["lag"] == 0));
        let (billed, latest) = wait_for("all invoices", || {
            let mut billed = BTreeMap::new();
            let mut latest = BTreeMap::new();
            for invoice in self.ask("consume", "invoices") {
                let order = invoice["value"].as_str().unwrap().to_owned();
                latest.insert(invoice["key"].as_str().unwrap().to_owned(), number_of(&order));
                *billed.entry(order).or_insert(0) += 1;
            }
            self.expected.iter().all(|(order, count)| billed.get(order) >= Some(count)).then_some((billed, latest))
        });
        if self.kind == Loop::ExactlyOnce {
            assert_eq!(billed, self.expected);
        }
        assert!(billed.keys().eq(self.expected.keys()), "{billed:?}");
        for order in self.expected.keys() {
            let customer = order.split(' ').next().unwrap();
            assert!(number_of(order) <= latest[customer], "{customer} ends before {order}");
        }
    }

    fn skip_stuck_order(&mut self) {
        self.order_tea();
        let products = [["tea"; 11].as_slice(), &["coffee"], &["tea"; 8]].concat();
        let orders: Vec<_> = products.into_iter().map(|product| self.new_order(7, product)).collect();
        let stuck = &orders[11];
        self.expected.remove(stuck);
        self.nodes[1].place(&orders);
        self.order_tea();

        let (partition, offset) = wait_for("the stuck order", || {
            let row = self.ask("groups", "fulfilment").into_iter().max_by_key(|row| row["time_lag_ms"].as_u64())?;
            let (partition, offset) = (row["partition"].as_u64()?, row["committed"].as_u64()?);
            let record = self.ask("consume", &format!("orders:{partition}@{offset} -n 1")).pop()?;
            (record["value"] == *stuck).then_some((partition, offset))
        });
        self.ask("groups", &format!("fulfilment --reset {} --topic orders:{partition} --running --write", offset + 1));
        self.order_tea();
        self.check_invoices();
    }

    fn send_dead_letter_back(&mut self) {
        let order = self.new_order(9, "cake");
        self.nodes[2].place(std::slice::from_ref(&order));
        let letter = wait_for("a dead letter", || self.ask("consume", "dead-letters --last 10").pop());
        assert_eq!(letter["value"], order);
        self.shop.sells_cake.store(true, Ordering::Relaxed);
        let letter = self.ask("consume", &format!("dead-letters:0@{} -n 1", letter["offset"])).remove(0);
        let produce = format!("produce --server {} orders --json-input --by-key", self.nodes[2].address);
        self.workspace.run_with_input(&produce, format!("{letter}\n").as_bytes()).success();
        self.check_invoices();
    }

    /// New orders arrive before the members have heard of the reset.
    fn replay_from_a_time(&mut self) {
        thread::sleep(Duration::from_millis(2)); // Timestamps have whole milliseconds.
        let time = humantime::format_rfc3339_millis(SystemTime::now());
        let replayed = self.order_tea();
        self.check_invoices();
        self.ask("groups", &format!("fulfilment --reset {time} --running --write"));
        self.expected.extend(replayed.into_iter().map(|order| (order, 2)));
        self.order_tea();
        self.check_invoices();
    }

    /// Stops the nodes one after another. The last one finishes an order when it has no peers left.
    fn stop_service_during_an_order(&mut self) {
        let order = self.new_order(3, "soup");
        self.nodes[0].place(&[order]);
        let cook = wait_for("a handler has the order", || *self.shop.cook.lock().unwrap());
        let (mut last, others): (Vec<_>, Vec<_>) = self.nodes.drain(..).partition(|node| node.id == cook);
        let shut_down = |node: Node| {
            let start = Instant::now();
            let result = node.shut_down();
            assert!(start.elapsed() < Duration::from_secs(30), "the shutdown took {:?}", start.elapsed());
            result
        };
        for node in others {
            shut_down(node).unwrap();
        }
        self.shop.has_soup.store(true, Ordering::Relaxed);
        // The last node cannot store its work. The order is therefore billed after the restart.
        let _ = shut_down(last.remove(0));
    }
}

/// Returns the last word of an order, which grows with each one.
fn number_of(order: &str) -> usize {
    order.rsplit(' ').next().unwrap().parse().unwrap()
}
