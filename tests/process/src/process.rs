//! A child process that is killed when it is dropped, so that a failed scenario leaves none behind.

use std::{
    fs::{self, File},
    path::Path,
    process::{Child, ChildStdin, ChildStdout, Command, ExitStatus, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};

#[derive(Debug)]
pub struct Process(Child);

impl Process {
    pub fn spawn(command: &mut Command) -> Self {
        Self(command.spawn().unwrap_or_else(|error| panic!("cannot run {:?}: {error}", command.get_program())))
    }

    /// Appends standard output and standard error to the file `log`.
    pub fn spawn_logged(command: &mut Command, log: &Path) -> Self {
        let open = || File::options().create(true).append(true).open(log).expect("a log can be opened");
        Self::spawn(command.stdin(Stdio::null()).stdout(open()).stderr(open()))
    }

    pub fn id(&self) -> u32 {
        self.0.id()
    }

    pub fn take_stdin(&mut self) -> ChildStdin {
        self.0.stdin.take().expect("standard input is piped")
    }

    pub fn take_stdout(&mut self) -> ChildStdout {
        self.0.stdout.take().expect("standard output is piped")
    }

    /// The exit status, if the process has exited.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().expect("a child can be waited for")
    }

    pub fn wait(&mut self) -> ExitStatus {
        self.0.wait().expect("a child can be waited for")
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).expect("a child can be signalled");
    }

    /// The processor time that the process has used, of all its threads.
    pub fn processor_time(&self) -> Duration {
        let text = fs::read_to_string(format!("/proc/{}/stat", self.id())).expect("a running process has counters");
        // Skip the program name, which may contain any character and ends at the last parenthesis; see proc(5).
        let (_, fields) = text.rsplit_once(") ").expect("the kernel puts the name in parentheses");
        let ticks = |number: usize| -> u64 {
            let field = fields.split(' ').nth(number - 3).expect("/proc reports this field");
            field.parse().expect("a counter is a number")
        };
        Duration::from_secs(ticks(14) + ticks(15)) / rustix::param::clock_ticks_per_second() as u32
    }

    /// A line of the process's status, such as `VmRSS` for its resident memory or `VmHWM` for the peak of that.
    pub fn memory_bytes(&self, name: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.id())).expect("a running process has a status");
        let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.strip_suffix("kB"));
        line.expect("/proc reports this field").trim().parse::<u64>().expect("the field is a number") << 10
    }

    /// Sends SIGKILL and waits for the exit. Does nothing if the process has exited.
    pub fn kill(&mut self) {
        self.0.kill().expect("a child can be killed");
        self.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
