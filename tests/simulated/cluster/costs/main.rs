//! Checks that no request costs a node or its console much more than the budgets were charged for it.
//!
//! A case runs a script with one request of every API, in which one request is extreme. Small requests, the console's
//! views and a restart follow. `COSTS=A,B` runs only the cases with such a text in their label. See
//! docs/design/requests.md.

mod console;
mod extremes;
mod meter;
mod node;
mod ordinary;
mod request;

use std::{cell::RefCell, collections::BTreeSet, net::TcpListener, panic, rc::Rc, sync::Mutex, thread, time::Duration};

use kauri_core::{ids::ConnectionId, limits::RESPONSE_RESERVE_BYTES};
use kauri_protocol::{api::ApiKey, wire::Reader};

use self::{
    meter::Account,
    node::{Node, RESOURCES},
    ordinary::{Known, REFUSED, REMOVERS, script},
    request::Request,
};

/// The bytes that may be allocated for each byte, and for each nanosecond, that was charged.
const FACTOR: usize = 4;
/// Memory that needs no charge: the buffers of the WAL, of checkpoints and of a start, and one compiled expression.
const FREE_BYTES: usize = 8 << 20;
/// What a small request may allocate without a charge.
const FREE_REQUEST_BYTES: usize = 256 << 10;
/// What the console may hold beside the state that it shows.
const FREE_CONSOLE_BYTES: usize = 16 << 20;
/// A small request with a response of this size is also sent by many connections at once.
const CROWD_RESPONSE_BYTES: usize = 128 << 10;
/// Long enough for targets, dead letters, compaction and a checkpoint.
const BACKGROUND_TIME: Duration = Duration::from_secs(6);
/// Few, because a case may take a gigabyte.
const THREADS: usize = 2;

/// Without this, the other test could pass because its requests are refused before they cost anything.
#[test]
fn the_ordinary_request_of_every_api_succeeds() {
    let (mut run, mut refused) = (Run::before(ordinary::BUILDERS[0]), Vec::new());
    for api in script() {
        if api == REMOVERS[0] {
            let views = console::load_views(&run.node, &run.port);
            let failed: Vec<_> = views.iter().filter(|it| it.status != 200).map(|it| (&it.path, it.status)).collect();
            assert!(views.len() > 30 && failed.is_empty(), "{failed:?}");
        }
        refused.extend(run.send(&Request::ordinary(api)).error.map(|code| (api, code)));
    }
    let expected: Vec<_> = REFUSED.iter().map(|(api, error)| (*api, error.map_or(-1, |it| it.code().into()))).collect();
    assert_eq!(refused, expected, "give the fields of these requests a value in ordinary.rs");
}

#[test]
fn no_request_costs_much_more_than_it_is_charged() {
    let (apis, filter) = (Mutex::new(Vec::from_iter(script()).into_iter()), std::env::var("COSTS").unwrap_or_default());
    let next_api = || apis.lock().unwrap().next();
    let work = || Vec::from_iter(std::iter::from_fn(next_api).flat_map(|api| run_cases(api, &filter)));
    let results: Vec<bool> = thread::scope(|scope| {
        let threads = Vec::from_iter((0..THREADS).map(|_| scope.spawn(work)));
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    let (cases, failed) = (results.len(), results.iter().filter(|has_passed| !**has_passed).count());
    println!("{cases} cases");
    assert!(cases > 0 && failed == 0, "{failed} of {cases} cases cost too much");
}

/// Returns for each case whether it has passed.
fn run_cases(api: ApiKey, filter: &str) -> Vec<bool> {
    let (mut unchanged, mut results) = (None, Vec::new());
    for extreme in [extremes::simple(api), extremes::combined(api)].concat() {
        if !filter.split(',').any(|text| extreme.label.contains(text)) {
            continue;
        }
        let mut run = unchanged.take().unwrap_or_else(|| Run::before(api));
        let has_changed = panic::catch_unwind(panic::AssertUnwindSafe(|| run.case(&extreme)));
        if has_changed.is_err() {
            Account::Test.enter();
            run.faults.push("a panic".into());
        }
        run.faults.iter().take(3).for_each(|fault| println!("{}: {fault}", extreme.label));
        results.push(run.faults.is_empty());
        unchanged = (matches!(has_changed, Ok(false)) && run.faults.is_empty()).then_some(run);
    }
    results
}

struct Run {
    node: Rc<RefCell<Node>>,
    port: TcpListener,
    connection: ConnectionId,
    client_id: String,
    known: Known,
    /// The node's live bytes, and those that its budgets held, before the extreme request.
    before: (isize, usize),
    /// What that request was charged.
    extreme_bytes: usize,
    /// The most that the budgets have held since.
    held_bytes: usize,
    /// The APIs that many connections have sent at once.
    crowds: BTreeSet<ApiKey>,
    faults: Vec<String>,
}

/// The cost of one request.
struct Sent {
    /// -1 without a response.
    error: Option<i64>,
    /// What the budgets of requests and responses were charged.
    charged_bytes: usize,
    response_bytes: usize,
}

impl Run {
    /// A node that has run the script up to this API.
    fn before(api: ApiKey) -> Self {
        let port = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut node = Node::new(port.local_addr().unwrap().port());
        let (connection, node) = (node.connect(), Rc::new(RefCell::new(node)));
        let (known, before, extreme_bytes, held_bytes, crowds, faults) = Default::default();
        // Members keep their client id, so a later request can multiply it.
        let client_id = "c".repeat(8000);
        let mut run =
            Self { node, port, connection, client_id, known, before, extreme_bytes, held_bytes, crowds, faults };
        ordinary::set_up().iter().for_each(|request| assert_eq!(run.send(request).error, None, "{}", request.label));
        script().take_while(|earlier| *earlier != api).for_each(|api| _ = run.send(&Request::ordinary(api)));
        run.node.borrow_mut().run_for(Duration::from_millis(100));
        run.client_id.clear();
        run
    }

    /// Returns whether the request has changed the node. The rest of the case runs only if it has left something.
    fn case(&mut self, extreme: &Request) -> bool {
        let (held_bytes, written) = (self.node.borrow().charges().0, self.node.borrow().wal_operations());
        (self.before, self.held_bytes) = ((Account::Node.read().live, held_bytes), held_bytes);
        let unpacked = if extreme.label.contains("compressed") { extremes::DECOMPRESSED_BYTES } else { 0 };
        let sent = self.send(extreme);
        self.extreme_bytes = sent.charged_bytes + unpacked;
        self.read_charges();
        self.check_memory("the request", 0);
        let has_grown = Account::Node.read().live > self.before.0 + FREE_REQUEST_BYTES.cast_signed();
        let has_changed = has_grown || self.node.borrow().wal_operations() > written;
        if !self.faults.is_empty() || !has_changed || sent.error.is_some() && !has_grown {
            return has_changed;
        }
        let keeping = || script().filter(|api| !REMOVERS.contains(api));
        for request in keeping().skip_while(|api| *api != extreme.api).skip(1).map(Request::ordinary) {
            let sent = self.send(&request);
            self.check_memory(&request.label, sent.charged_bytes);
        }
        self.node.borrow_mut().run_for(BACKGROUND_TIME);
        self.read_charges();
        self.check_memory("work in the background", 0);
        // The console would wait in real time for a topic that is gone.
        let has_topic = self.node.borrow().image().topic_by_name(ordinary::TOPIC).is_some();
        for view in has_topic.then(|| console::load_views(&self.node, &self.port)).into_iter().flatten() {
            let allowed = FACTOR * self.charged_bytes() + FREE_CONSOLE_BYTES;
            self.check(&format!("the console's {} holds", view.path), view.bytes, allowed);
        }
        self.check_memory("serving the console", 0);
        self.node.borrow_mut().restart();
        self.node.borrow_mut().run_for(Duration::from_secs(1));
        self.check_memory("a restart", 0);
        // Readers come first, because the others may replace the extreme state.
        let readers = keeping().skip(ordinary::BUILDERS.len());
        let others = ordinary::BUILDERS.into_iter().rev().chain(REMOVERS);
        readers.chain(others).flat_map(extremes::small).for_each(|request| self.check_small(&request));
        true
    }

    fn check_small(&mut self, request: &Request) {
        // With a long name, a request that repeats itself is not small.
        if request.frames(&self.known, "")[0].len() > FREE_REQUEST_BYTES {
            return;
        }
        let Sent { charged_bytes, response_bytes, .. } = self.send(request);
        // Periodic work, or the removal of state, may fall into one request. A cost that a client can repeat counts.
        if self.check_memory(&request.label, charged_bytes) > FACTOR * charged_bytes + FREE_REQUEST_BYTES {
            // A fetch waits, so a checkpoint may fall into its repetition, but not into two.
            let repetitions = if matches!(request.api, ApiKey::Fetch | ApiKey::ShareFetch) { 2 } else { 1 };
            let costs = (0..repetitions).map(|_| {
                let (nanos, charged_bytes) = (self.read_charges(), self.send(request).charged_bytes);
                let allowed = FACTOR * (self.read_charges() - nanos + charged_bytes) + FREE_REQUEST_BYTES;
                (self.check_memory(&request.label, charged_bytes), allowed)
            });
            let (allocated, allowed) = costs.min().unwrap();
            self.check(&format!("each {} allocates", request.label), allocated, allowed);
        }
        if response_bytes > CROWD_RESPONSE_BYTES && self.crowds.insert(request.api) {
            let copies = (12 * RESOURCES.response_bytes / response_bytes) as i64 + 1;
            let sent = self.send(&Request { copies, ..request.clone() });
            self.check_memory(
                &format!("{copies} times {}", request.label),
                sent.charged_bytes + RESPONSE_RESERVE_BYTES,
            );
            self.node.borrow_mut().run_for(Duration::from_secs(1));
            Account::Node.read();
        }
    }

    /// Checks the node's peak since the last call. Returns the sum of its allocations since then.
    fn check_memory(&mut self, step: &str, charged_bytes: usize) -> usize {
        let usage = Account::Node.read();
        let bytes = (usage.peak - self.before.0).max(0).unsigned_abs();
        let allowed = |run: &Self| FACTOR * (run.charged_bytes() + charged_bytes) + FREE_BYTES;
        if bytes > allowed(self) {
            self.read_charges();
        }
        self.check(&format!("{step} holds"), bytes, allowed(self));
        usage.allocated
    }

    /// Notes what the budgets hold, and returns the nanoseconds that all requests were charged.
    fn read_charges(&mut self) -> usize {
        let (held_bytes, nanos) = self.node.borrow().charges();
        self.held_bytes = self.held_bytes.max(held_bytes);
        nanos
    }

    fn charged_bytes(&self) -> usize {
        // No case fills a budget, so a charge beyond this is one that nothing limits.
        self.extreme_bytes + (self.held_bytes - self.before.1).min(RESOURCES.machine.memory_bytes / 2)
    }

    fn check(&mut self, what: &str, bytes: usize, allowed: usize) {
        if bytes > allowed {
            self.faults.push(format!("{what} {} KiB, and {} are allowed", bytes >> 10, allowed >> 10));
        }
    }

    fn send(&mut self, request: &Request) -> Sent {
        let mut node = self.node.borrow_mut();
        if !node.is_open(self.connection) {
            self.connection = node.connect();
        }
        let connections = [self.connection].into_iter().chain((1..request.copies).map(|_| node.connect()));
        let frames: Vec<_> = connections.zip(request.frames(&self.known, &self.client_id)).collect();
        let responses = node.exchange(&frames);
        frames[1..].iter().for_each(|(connection, _)| node.close(*connection));
        let request_bytes: usize = frames.iter().map(|(_, frame)| frame.len()).sum();
        let response_bytes: usize = responses.iter().flatten().map(|frame| frame.len()).sum();
        Sent {
            response_bytes,
            error: responses[0].as_ref().map_or(Some(-1), |response| self.known.learn(node.image(), request, response)),
            charged_bytes: request_bytes * Reader::BUDGET_PER_BYTE + response_bytes.min(RESOURCES.response_bytes),
        }
    }
}
