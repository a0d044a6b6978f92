//! Every call that differs between Linux and macOS.
//!
//! Invariant: the rest of this crate names no operating system, and makes system calls only through the standard
//! library, tokio and this module. A tidy test checks that. docs/reference/platforms.md lists what differs for users.
//!
//! `cfg!` is preferred to `#[cfg]`, so that a build on one system also checks the code of the other.

use std::{
    env,
    fs::{self, File},
    io::{self, IoSlice},
    net::{Ipv4Addr, SocketAddr},
    os::unix::process::CommandExt,
    path::Path,
    process::{self, Child, Command, ExitStatus, Stdio},
    time::Duration,
};

use kauri_core::io::DiskSpace;
use ring::rand::{SecureRandom, SystemRandom};
pub(crate) use rustix::io::Errno;
use rustix::{
    buffer::spare_capacity,
    io::{pread, pwritev, retry_on_intr},
    process::{
        Pid, Resource, Rlimit, Signal, WaitOptions, getrlimit, kill_process, kill_process_group, setrlimit, waitpid,
    },
};
use tokio::net::TcpSocket;

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
compile_error!("Kauri's server needs Linux or macOS; on Windows, use WSL 2 or a container");

const IS_LINUX: bool = cfg!(target_os = "linux");

// Files.

/// The most slices in one system call (IOV_MAX on both systems).
const SLICES_MAX: usize = 1024;

/// Makes a file's bytes and its length survive a power loss.
pub(crate) fn sync_data(file: &File) -> io::Result<()> {
    if IS_LINUX { file.sync_data() } else { sync_all(file) }
}

/// Makes a file's bytes and all of its metadata survive a power loss.
pub fn sync_all(file: &File) -> io::Result<()> {
    // On macOS, fsync leaves the bytes in the drive's cache. A file system without F_FULLFSYNC fails here, because
    // falling back to fsync would acknowledge records that are not durable.
    #[cfg(target_os = "macos")]
    let synced = retry_on_intr(|| rustix::fs::fcntl_fullfsync(file)).map_err(io::Error::from);
    #[cfg(target_os = "linux")]
    let synced = file.sync_all();
    synced
}

/// Makes the names in a directory survive a power loss.
pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    sync_all(&File::open(path)?)
}

/// Drops a file's cached pages. After a failed write-back Linux marks unwritten pages clean, and the next process must
/// read the real contents of the disk. macOS has no such call.
#[cfg_attr(target_os = "macos", expect(unused_variables))]
pub(crate) fn forget_pages(file: &File) {
    // The caller reports the failed sync, so this error adds nothing.
    #[cfg(target_os = "linux")]
    rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed).ok();
}

/// Tells the kernel to read no more of a file than it is asked for.
#[cfg_attr(target_os = "macos", expect(unused_variables))]
pub(crate) fn forbid_read_ahead(file: &File) {
    // Only a hint: a read is right without it.
    #[cfg(target_os = "linux")]
    rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::Random).ok();
}

/// Opens an existing file for writes that bypass the page cache. Their memory, offset and length must be aligned to
/// pages. Fails with `InvalidInput` or `Unsupported` where the file system or the system has no such writes.
#[cfg_attr(target_os = "macos", expect(unused_variables))]
pub(crate) fn open_direct(path: &Path) -> io::Result<File> {
    #[cfg(target_os = "linux")]
    let opened = {
        use rustix::fs::{Mode, OFlags, open};
        Ok(open(path, OFlags::WRONLY | OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty())?.into())
    };
    #[cfg(target_os = "macos")]
    let opened = Err(io::ErrorKind::Unsupported.into());
    opened
}

/// Reserves blocks for the first `size` bytes of a file without writing them. False if the file system cannot do that.
pub(crate) fn allocate(file: &File, size: u64) -> io::Result<bool> {
    match retry_on_intr(|| rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, size)) {
        Ok(()) => Ok(true),
        Err(error) if [Errno::OPNOTSUPP, Errno::NOTSUP, Errno::NOSYS, Errno::INVAL].contains(&error) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Reads into the spare capacity of `bytes`, and returns how many bytes it appended.
pub(crate) fn read_appending(file: &File, bytes: &mut Vec<u8>, offset: u64) -> io::Result<usize> {
    Ok(retry_on_intr(|| pread(file, spare_capacity(bytes), offset))?)
}

/// One read, which may be short.
pub(crate) fn read_at(file: &File, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
    Ok(retry_on_intr(|| pread(file, &mut *bytes, offset))?)
}

/// One write, which may be short. Needs macOS 11 or newer.
pub(crate) fn write_vectored_at(file: &File, slices: &[IoSlice<'_>], offset: u64) -> io::Result<usize> {
    Ok(retry_on_intr(|| pwritev(file, &slices[..slices.len().min(SLICES_MAX)], offset))?)
}

/// The size of the file system that holds `path`, and the space that an unprivileged process may still use.
pub(crate) fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    let found = rustix::fs::statvfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
    Ok(DiskSpace { total_bytes: bytes(found.f_blocks), free_bytes: bytes(found.f_bavail) })
}

/// Waits up to `limit` until a pipe's reader has taken all bytes. Fails with `BrokenPipe` if it closes the pipe before
/// that. Returns at once for other files, and on macOS, where the writing end cannot count the bytes.
pub fn wait_until_read(pipe: &File, limit: Duration) -> io::Result<()> {
    use rustix::{
        event::{PollFd, PollFlags, Timespec, poll},
        io::ioctl_fionread,
    };
    use std::os::unix::fs::FileTypeExt as _;

    const MILLISECOND: Timespec = Timespec { tv_sec: 0, tv_nsec: 1_000_000 };
    if !IS_LINUX || !pipe.metadata()?.file_type().is_fifo() {
        return Ok(());
    }
    let mut is_closed = false;
    for _ in 0..limit.as_millis() {
        if ioctl_fionread(pipe)? == 0 {
            break;
        }
        if is_closed {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        // Without flags, only the loss of the last reader is an event.
        is_closed = retry_on_intr(|| poll(&mut [PollFd::new(pipe, PollFlags::empty())], Some(&MILLISECOND)))? > 0;
    }
    Ok(())
}

// Sockets.

/// A free loopback port, and a socket that keeps the system from handing it out again. Listeners can still bind it.
///
/// Linux refuses connections to a socket that is bound but not listening, and lets a listener with SO_REUSEADDR share
/// its port. macOS does neither, so there the port is not held.
pub(crate) fn reserve_port() -> io::Result<(SocketAddr, Option<TcpSocket>)> {
    hold_port((Ipv4Addr::LOCALHOST, 0).into())
}

/// As [`reserve_port`], for an address on which nothing listens at present.
pub fn hold_port(address: SocketAddr) -> io::Result<(SocketAddr, Option<TcpSocket>)> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok((socket.local_addr()?, IS_LINUX.then_some(socket)))
}

// The process.

/// Call this before `main`. Rust's runtime replaces a closed standard output with a writable /dev/null, and
/// `kauri consume --group` would commit the records that it writes there.
pub fn keep_closed_output_unwritable() {
    use std::os::fd::AsRawFd as _;

    // A new file gets the lowest free descriptor.
    while let Some(null) = File::open("/dev/null").ok().filter(|null| null.as_raw_fd() <= 1) {
        std::mem::forget(null);
    }
}

/// Random bytes from the operating system.
pub fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| io::Error::other("the system provides no random numbers"))?;
    Ok(bytes)
}

/// Executes this program again, with the same arguments and process id. Returns only if that fails.
pub fn restart() -> io::Error {
    let mut arguments = env::args_os();
    match env::current_exe() {
        Ok(program) => Command::new(program).arg0(arguments.next().unwrap_or_default()).args(arguments).exec(),
        Err(error) => error,
    }
}

/// The highest limit of open files that this process can set for itself. `None` is no limit.
pub(crate) fn open_files_max() -> Option<u64> {
    // macOS reports no hard limit, but its setrlimit accepts only up to OPEN_MAX for certain.
    const OPEN_MAX: u64 = 10_240;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if IS_LINUX { maximum } else { Some(current?.max(maximum.map_or(OPEN_MAX, |hard| hard.min(OPEN_MAX)))) }
}

/// Raises the soft limit of open files to [`open_files_max`]. It starts at 1024 on most Linux systems and 256 on macOS.
pub fn raise_open_files() -> io::Result<()> {
    Ok(setrlimit(Resource::Nofile, Rlimit { current: open_files_max(), ..getrlimit(Resource::Nofile) })?)
}

/// The files and sockets that this process has open.
pub(crate) fn open_files() -> Option<usize> {
    Some(fs::read_dir(if IS_LINUX { "/proc/self/fd" } else { "/dev/fd" }).ok()?.count())
}

/// The processor time of this process, in user mode and in the kernel.
#[cfg(target_os = "linux")]
pub(crate) fn processor_time() -> Option<Duration> {
    let text = fs::read_to_string("/proc/self/stat").ok()?;
    // The process name is in parentheses, and may contain spaces and parentheses.
    let (_, after_name) = text.rsplit_once(')')?;
    let ticks = number(after_name, 11)? + number(after_name, 12)?;
    Some(Duration::from_millis(ticks * 1000 / rustix::param::clock_ticks_per_second()))
}

/// The processor time of this process, in user mode and in the kernel.
#[cfg(target_os = "macos")]
pub(crate) fn processor_time() -> Option<Duration> {
    rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime).try_into().ok()
}

/// The memory that this process holds. `None` on macOS, where only unsafe code can ask for it.
pub(crate) fn resident_bytes() -> Option<u64> {
    let pages = number(&fs::read_to_string("/proc/self/statm").ok()?, 1)?;
    Some(pages * rustix::param::page_size() as u64)
}

// Other processes.

/// A command with all processes that it starts. Dropping it kills them.
///
/// They share a process group. On Linux, those that leave it are recognised by a variable in their environment.
pub struct ProcessTree {
    /// Leads the group, so that its id is not reused. It kills the group when its standard input closes, which happens
    /// even if this process ends by SIGKILL.
    guard: Child,
    command: Child,
}

/// The process group of a [`ProcessTree`], which any thread can pause at once. It lacks children that have left it.
#[derive(Clone, Copy)]
pub struct ProcessGroup(Pid);

impl ProcessGroup {
    /// Has no effect once the processes have ended.
    pub fn set_paused(self, is_paused: bool) {
        kill_process_group(self.0, if is_paused { Signal::STOP } else { Signal::CONT }).ok();
        kill_process(self.0, Signal::CONT).ok();
    }
}

/// Where the input and the output of a [`ProcessTree`] go.
pub enum Streams {
    /// It has no input, and writes both outputs to this file.
    Log(File),
    /// It has those of this process.
    Inherited,
    /// As `Inherited`. It also stays in this process's group, because only that group may read the terminal.
    Terminal,
}

/// A signal that asks a process to end.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum EndSignal {
    /// SIGINT.
    Interrupt,
    /// SIGTERM.
    Terminate,
    /// SIGHUP.
    HangUp,
}

impl ProcessTree {
    const VARIABLE: &str = "KAURI_PROCESS_TREE";

    /// Starts a program. A variable without a value is removed.
    pub fn start(
        program: &str,
        arguments: &[String],
        variables: &[(&str, Option<&str>)],
        streams: Streams,
    ) -> io::Result<Self> {
        // Orphans then stay descendants of this process.
        #[cfg(target_os = "linux")]
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        let mut command = Command::new(program);
        command.args(arguments);
        if let Streams::Log(log) = &streams {
            command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log.try_clone()?);
        }
        for (name, value) in variables {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        let mut guard = Command::new("/bin/sh")
            .args(["-c", "trap '' HUP INT TERM; read -r command; read -r line; kill -s KILL $command 0"])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .stdin(Stdio::piped())
            .process_group(0)
            .spawn()?;
        command.env(Self::VARIABLE, guard.id().to_string());
        if !matches!(streams, Streams::Terminal) {
            command.process_group(guard.id().cast_signed());
        }
        match command.spawn() {
            Ok(command) => {
                let mut tree = Self { guard, command };
                // The command may be outside of the guard's group.
                let input = tree.guard.stdin.as_mut().expect("the guard's input is a pipe");
                io::Write::write_all(input, format!("{}\n", tree.command.id()).as_bytes())?;
                Ok(tree)
            }
            // Waiting closes the guard's input.
            Err(error) => guard.wait().and(Err(error)),
        }
    }

    /// How the command itself has ended, if it has.
    pub fn exit_status(&mut self) -> io::Result<Option<ExitStatus>> {
        self.command.try_wait()
    }

    /// Whether any process still runs. A shell ends at once on a signal, while its child cleans up. `false` on macOS.
    pub fn has_processes(&self) -> bool {
        let ids = self.members().into_iter().map(|id| id.as_raw_nonzero().get().unsigned_abs().into());
        ids.filter_map(Process::read).any(|it| !it.is_zombie)
    }

    /// Removes the orphans that have ended, as init would. This process must have no other children than this tree.
    pub fn reap_orphans(&self) {
        let own = [self.guard.id(), self.command.id()].map(u64::from);
        let is_orphan = |it: &Process| it.parent == u64::from(process::id()) && !own.contains(&it.id);
        for id in Process::all().into_iter().filter(is_orphan).filter_map(|it| Pid::from_raw(it.id.try_into().ok()?)) {
            waitpid(Some(id), WaitOptions::NOHANG).ok();
        }
    }

    /// Sends each process the signal once, because many programs give up their cleanup at a second one.
    pub fn ask_to_end(&self, signal: EndSignal) {
        let signal = match signal {
            EndSignal::Interrupt => Signal::INT,
            EndSignal::Terminate => Signal::TERM,
            EndSignal::HangUp => Signal::HUP,
        };
        let command = Pid::from_child(&self.command);
        let others = self.members().into_iter().filter(|member| *member != command);
        for process in [command].into_iter().chain(others) {
            // It may have ended meanwhile.
            kill_process(process, signal).ok();
            // A terminal stops a process that reads it from the background.
            kill_process(process, Signal::CONT).ok();
        }
    }

    /// Stops the program and its children with SIGSTOP.
    pub fn pause(&self) -> io::Result<()> {
        self.signal(Signal::STOP)?;
        Ok(kill_process(self.group(), Signal::CONT)?)
    }

    /// Ends a [pause](Self::pause).
    pub fn resume(&self) -> io::Result<()> {
        self.signal(Signal::CONT)
    }

    /// A handle with which another thread can pause the processes.
    pub fn process_group(&self) -> ProcessGroup {
        ProcessGroup(self.group())
    }

    fn group(&self) -> Pid {
        Pid::from_child(&self.guard)
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        kill_process_group(self.group(), signal)?;
        for member in self.members() {
            // It may have ended meanwhile.
            kill_process(member, signal).ok();
        }
        Ok(())
    }

    /// The processes of the tree except the guard, parents first. Empty on macOS.
    fn members(&self) -> Vec<Pid> {
        let mut others = Process::all();
        let guard = u64::from(self.guard.id());
        let marker = format!("{}={guard}", Self::VARIABLE);
        let is_marked = |id: u64| {
            let variables = fs::read(format!("/proc/{id}/environ")).unwrap_or_default();
            variables.split(|byte| *byte == 0).any(|variable| variable == marker.as_bytes())
        };
        let mut members = Vec::new();
        let mut parents = vec![u64::from(process::id())];
        while let Some(parent) = parents.pop() {
            for child in others.extract_if(.., |it| it.parent == parent && it.id != guard) {
                parents.push(child.id);
                if child.group == guard || members.contains(&parent) || is_marked(child.id) {
                    members.push(child.id);
                }
            }
        }
        members.into_iter().filter_map(|id| Pid::from_raw(id.try_into().ok()?)).collect()
    }
}

struct Process {
    id: u64,
    parent: u64,
    group: u64,
    is_zombie: bool,
}

impl Process {
    /// Empty on macOS.
    fn all() -> Vec<Self> {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        entries.filter_map(|entry| Self::read(entry.file_name().to_str()?.parse().ok()?)).collect()
    }

    fn read(id: u64) -> Option<Self> {
        let text = fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
        let (_, after_name) = text.rsplit_once(')')?;
        let is_zombie = after_name.starts_with(" Z");
        Some(Self { id, parent: number(after_name, 1)?, group: number(after_name, 2)?, is_zombie })
    }
}

impl Drop for ProcessTree {
    fn drop(&mut self) {
        // Stop all first, so that none reacts to the end of another. Errors mean that a process has ended already.
        self.pause().ok();
        let mut members = self.members();
        kill_process_group(self.group(), Signal::KILL).ok();
        self.command.kill().and_then(|()| self.command.wait()).ok();
        members.retain(|member| *member != Pid::from_child(&self.command));
        // Waiting ensures that ports and file locks are free for a successor.
        let end = |id: Pid| kill_process(id, Signal::KILL).and_then(|()| waitpid(Some(id), WaitOptions::empty()));
        while members.into_iter().flat_map(end).count() > 0 {
            members = self.members();
        }
        self.guard.wait().ok();
    }
}

// The machine.

/// For how long the machine's cores together have had nothing to run. `None` on macOS.
pub(crate) fn idle_time() -> Option<Duration> {
    let text = fs::read_to_string("/proc/stat").ok()?;
    let ticks = number(&text, 4)? + number(&text, 5)?;
    Some(Duration::from_millis(ticks * 1000 / rustix::param::clock_ticks_per_second()))
}

/// What `hostname` prints.
pub fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// The physical memory of the machine.
pub(crate) fn memory_bytes() -> Option<usize> {
    let bytes = if IS_LINUX {
        let text = fs::read_to_string("/proc/meminfo").ok()?;
        number(text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?, 0)?.checked_mul(1024)?
    } else {
        let output = Command::new("/usr/sbin/sysctl").args(["-n", "hw.memsize"]).output().ok()?;
        number(str::from_utf8(&output.stdout).ok()?, 0)?
    };
    bytes.try_into().ok()
}

/// The memory limit of this process's container or service, if it has one. macOS has none.
pub(crate) fn memory_limit_bytes() -> Option<usize> {
    cgroup_limit(|path| fs::read_to_string(path).ok())
}

/// The lowest limit of this process's cgroup and its ancestors. A container may see its own cgroup as the root.
fn cgroup_limit(read: impl Fn(&Path) -> Option<String>) -> Option<usize> {
    let mut limits = Vec::new();
    for line in read(Path::new("/proc/self/cgroup"))?.lines() {
        let [_, controllers, group] = line.splitn(3, ':').collect::<Vec<_>>()[..] else { continue };
        let (root, files): (_, &[_]) = match controllers {
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
            }
            _ => continue,
        };
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let texts = files.iter().filter_map(|file| read(&Path::new(root).join(group).join(file)));
            limits.extend(texts.filter_map(|text| text.trim().parse::<usize>().ok()));
        }
    }
    limits.into_iter().min()
}

fn number(text: &str, position: usize) -> Option<u64> {
    text.split_whitespace().nth(position)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit_mebibytes(cgroup: &str, files: &[(&str, &str)]) -> Option<usize> {
        let own = [("/proc/self/cgroup", cgroup)];
        let read =
            |path: &Path| own.iter().chain(files).find(|file| Path::new(file.0) == path).map(|file| file.1.to_owned());
        cgroup_limit(read).map(|bytes| bytes >> 20)
    }

    #[test]
    fn the_limits_of_containers_and_services_are_found() {
        assert_eq!(limit_mebibytes("0::/\n", &[("/sys/fs/cgroup/memory.max", "max\n")]), None);
        assert_eq!(limit_mebibytes("0::/\n", &[("/sys/fs/cgroup/memory.max", "2147483648\n")]), Some(2048));
        let nested =
            [("/sys/fs/cgroup/a/b/memory.max", "4294967296\n"), ("/sys/fs/cgroup/a/memory.high", "1073741824\n")];
        assert_eq!(limit_mebibytes("0::/a/b\n", &nested), Some(1024));
        let version_1 = [("/sys/fs/cgroup/memory/memory.limit_in_bytes", "2147483648\n")];
        assert_eq!(limit_mebibytes("5:cpu:/x\n4:memory:/docker/1\n", &version_1), Some(2048));
    }

    #[test]
    fn this_system_describes_the_process_and_the_machine() {
        assert!(processor_time().is_some());
        assert!(open_files().unwrap() >= 3);
        assert_eq!(resident_bytes().is_some_and(|bytes| bytes > 1 << 20), IS_LINUX);
        assert!(memory_bytes().unwrap() > 64 << 20);
        let space = disk_space(&env::temp_dir()).unwrap();
        assert!(space.free_bytes > 0 && space.free_bytes <= space.total_bytes);
        assert_ne!(random::<32>().unwrap(), random::<32>().unwrap());
    }

    #[test]
    fn the_limit_of_open_files_can_be_raised() {
        raise_open_files().unwrap();
        assert_eq!(getrlimit(Resource::Nofile).current, open_files_max());
    }
}
