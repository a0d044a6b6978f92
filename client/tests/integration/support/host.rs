//! Runs an application's future and the drivers of its clients in a [`World`], without a runtime and in virtual time.
//!
//! Futures and drivers are polled only on a wake-up, an input or a deadline, so a missed wake-up fails the test.

use std::{
    cell::{RefCell, RefMut},
    future::poll_fn,
    pin::pin,
    rc::Rc,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use kauri_client::{
    Builder, Client, Secret,
    sans_io::{ConnectionId, Driver, Effects, Host, Input, Monotonic, Now},
};

use super::{Machine, cluster_config, world::World};

#[derive(Clone, Default)]
pub struct TestHost(Arc<Mutex<(Now, Vec<Driver>)>>);

impl Host for TestHost {
    fn now(&self) -> Now {
        self.0.lock().unwrap().0
    }

    fn spawn(&self, mut driver: Driver) {
        driver.handle(Input::Random(Secret::new([7; 32])));
        self.0.lock().unwrap().1.push(driver);
    }
}

struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// All drivers of a test. The upper 32 bits of a connection id hold the index of its driver.
struct Drivers {
    host: TestHost,
    all: Vec<Option<(Driver, Arc<Flag>)>>,
}

impl Drivers {
    fn have_work(&self) -> bool {
        !self.host.0.lock().unwrap().1.is_empty() || self.all.iter().flatten().any(|it| it.1.0.load(Ordering::Relaxed))
    }
}

impl Machine for Drivers {
    fn handle(&mut self, now: Now, mut input: Input) {
        self.host.0.lock().unwrap().0 = now;
        let (Input::Connected(id) | Input::Frame(id, _) | Input::Closed(id)) = &mut input else { unreachable!() };
        if let Some((driver, flag)) = &mut self.all[(id.0 >> 32) as usize] {
            id.0 &= u64::from(u32::MAX);
            driver.handle(input);
            flag.0.store(true, Ordering::Relaxed);
        }
    }

    fn poll(&mut self, now: Now, effects: &mut Effects) {
        let (_, new) = std::mem::replace(&mut *self.host.0.lock().unwrap(), (now, Vec::new()));
        self.all.extend(new.into_iter().map(|driver| Some((driver, Arc::new(Flag(true.into()))))));
        for (number, slot) in (0u64..).zip(&mut self.all) {
            let Some((driver, flag)) = slot else { continue };
            if !flag.0.swap(false, Ordering::Relaxed) && driver.next_deadline().is_none_or(|at| at > now.monotonic) {
                continue;
            }
            let (mut own, waker) = (Effects::default(), Waker::from(Arc::clone(flag)));
            driver.poll(&mut own);
            while driver.poll_changed(&mut Context::from_waker(&waker)).is_ready() {
                driver.poll(&mut own);
            }
            let ids = own
                .dials
                .iter_mut()
                .map(|it| &mut it.connection)
                .chain(own.sends.iter_mut().map(|it| &mut it.connection));
            ids.chain(&mut own.closes).for_each(|ConnectionId(id)| *id |= number << 32);
            effects.dials.append(&mut own.dials);
            effects.sends.append(&mut own.sends);
            effects.closes.append(&mut own.closes);
            if driver.is_done() {
                *slot = None;
            }
        }
    }

    fn next_deadline(&self) -> Option<Monotonic> {
        self.all.iter().flatten().filter_map(|(driver, _)| driver.next_deadline()).min()
    }
}

/// The test application's access to the world and its virtual clock.
#[derive(Clone)]
pub struct Harness {
    world: Rc<RefCell<World>>,
    pub host: TestHost,
    alarms: Rc<RefCell<Vec<Monotonic>>>,
}

impl Harness {
    pub fn world(&self) -> RefMut<'_, World> {
        self.world.borrow_mut()
    }

    pub async fn connect(&self, change: impl FnOnce(Builder) -> Builder) -> Client {
        change(cluster_config().into()).connect_on(self.host.clone()).await.unwrap()
    }

    pub fn elapsed(&self) -> Duration {
        self.host.now().monotonic.since(Monotonic(0))
    }

    pub async fn sleep(&self, duration: Duration) {
        self.timeout(duration, std::future::pending::<()>()).await;
    }

    /// Polls the future at least once, and drops it when the time is over.
    pub async fn timeout<T>(&self, duration: Duration, future: impl IntoFuture<Output = T>) -> Option<T> {
        let (deadline, mut future) = (self.host.now().monotonic + duration, pin!(future.into_future()));
        self.alarms.borrow_mut().push(deadline);
        poll_fn(|context| match future.as_mut().poll(context) {
            Poll::Pending if self.host.now().monotonic < deadline => Poll::Pending,
            Poll::Pending => Poll::Ready(None),
            Poll::Ready(output) => Poll::Ready(Some(output)),
        })
        .await
    }
}

/// Runs until the application ends. Unfinished drivers are dropped, as at the exit of a process.
pub fn run(world: World, application: impl AsyncFnOnce(&Harness)) -> World {
    let harness = Harness { world: Rc::new(RefCell::new(world)), host: TestHost::default(), alarms: Rc::default() };
    let mut drivers = Drivers { host: harness.host.clone(), all: Vec::new() };
    harness.world().settle(&mut drivers);
    let (flag, end) = (Arc::new(Flag(true.into())), Monotonic(0) + Duration::from_secs(1000));
    let waker = Waker::from(Arc::clone(&flag));
    let mut future = Box::pin(application(&harness));
    while !flag.0.swap(false, Ordering::Relaxed) || future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending()
    {
        let (mut world, mut alarms) = (harness.world(), harness.alarms.borrow_mut());
        if !drivers.have_work() && !flag.0.load(Ordering::Relaxed) {
            assert!(world.now.monotonic < end, "the application is still blocked at the test's deadline");
            let limit = alarms.iter().copied().min().unwrap_or(end).max(world.now.monotonic);
            world.step(&mut drivers, limit);
            if alarms.extract_if(.., |at| *at <= world.now.monotonic).count() > 0 {
                waker.wake_by_ref();
            }
        }
        world.settle(&mut drivers);
    }
    drop(future);
    Rc::into_inner(harness.world).unwrap().into_inner()
}
