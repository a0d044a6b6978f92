//! The threads that run the core's jobs.
//!
//! Invariant: each running job has a thread, if the system provides it. The core bounds how many run at once.

use std::sync::{Arc, Mutex, PoisonError, mpsc};

use kauri_core::io::Job;

use super::{
    event::{Events, send_input},
    thread,
};

/// The threads end when this is dropped. Nobody waits for them, because a job touches nothing but its own memory.
pub(crate) struct JobThreads {
    name: String,
    sender: mpsc::Sender<Job>,
    jobs: Arc<Mutex<mpsc::Receiver<Job>>>,
    threads: usize,
    running: usize,
}

impl JobThreads {
    pub(crate) fn new(node: &str) -> Self {
        let (sender, jobs) = mpsc::channel();
        Self { name: format!("{node}-jobs"), sender, jobs: Arc::new(Mutex::new(jobs)), threads: 0, running: 0 }
    }

    pub(crate) fn start(&mut self, job: Job, events: &Events) {
        self.running += 1;
        if self.running > self.threads {
            let (jobs, results) = (Arc::clone(&self.jobs), events.clone());
            let next = move || jobs.lock().unwrap_or_else(PoisonError::into_inner).recv().ok();
            let work = move || std::iter::from_fn(next).for_each(|job| send_input(&results, job.run()));
            self.threads += usize::from(thread::spawn(self.name.clone(), events.clone(), work).is_ok());
        }
        if self.threads == 0 {
            send_input(events, job.run());
        } else {
            self.sender.send(job).expect("JobThreads keeps the receiver alive");
        }
    }

    /// The result of a job has reached the core.
    pub(crate) fn ended(&mut self) {
        self.running -= 1;
    }
}
