//! The command line of `kauri-connect`, and of programs that add their own connectors.

use std::{
    io::Write,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::{Args, CommandFactory, Parser};
use kauri_client::Builder;
use kauri_manual::{Completions, Man};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use crate::{Config, Connectors, Error, Setup, config, reference, rest::Listener, trial::Age};

const AFTER_HELP: &str = "\
Examples:
  kauri-connect check shop.json
  kauri-connect standalone shop.json logs.json --allow-path /var/log/shop
  kauri-connect distributed --group pipelines
  kauri-connect verify shop.json copy.json
  curl localhost:8083/connectors --json @shop.json

A file holds {\"name\": \"...\", \"config\": {...}}. KAURI_SDK_BOOTSTRAP names the cluster, and the SDK's other variables
its TLS and login. Exit codes: 0 done, 1 failed, 2 usage, 3 refused as unsafe.";

/// Moves records between topics and other systems.
#[derive(Parser)]
#[command(name = "kauri-connect", version, after_help = AFTER_HELP)]
enum Command {
    /// Runs the connectors of these files. The REST API can stop, restart and reset them, but not change them.
    #[command(after_help = AFTER_HELP)]
    Standalone {
        #[arg(required = true)]
        files: Vec<PathBuf>,
        /// Positions are kept in the topic <GROUP>-offsets, by the names of the connectors.
        #[arg(long, default_value = "kauri-connect")]
        group: String,
        #[command(flatten)]
        options: Options,
    },
    /// Shares connectors with the other workers of a group. The REST API creates them.
    #[command(after_help = AFTER_HELP)]
    Distributed {
        /// Names the workers' consumer group, and the topics <GROUP>-configs, -offsets and -status.
        #[arg(long)]
        group: String,
        #[command(flatten)]
        options: Options,
    },
    /// Looks for mistakes in these files, asking the other systems too. It starts nothing.
    #[command(after_help = AFTER_HELP)]
    Check {
        #[arg(required = true)]
        files: Vec<PathBuf>,
        #[command(flatten)]
        paths: Paths,
        /// Prints the errors of each file as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Compares the tables of a source with the copies of a sink, and names the rows that differ.
    ///
    /// Both may change meanwhile. It only reads, and needs no cluster. It exits with 1 if a table differs.
    #[cfg(any(feature = "postgres", feature = "mysql"))]
    #[command(after_help = AFTER_HELP)]
    Verify(Verify),
    /// Prints the settings of one class of connectors, or of all classes and transforms.
    Settings { class: Option<String> },
    #[command(after_help = Completions::examples("kauri-connect"))]
    Completions(Completions),
    #[command(after_help = Man::examples("kauri-connect"))]
    Man(Man),
}

#[cfg(any(feature = "postgres", feature = "mysql"))]
#[derive(Args)]
struct Verify {
    source: PathBuf,
    sink: PathBuf,
    /// Compares only the tables whose `schema.table` matches. It can be repeated.
    #[arg(long, value_name = "PATTERN")]
    table: Vec<String>,
    /// How far the copy may be behind. A row is reported when it has differed for so long.
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    wait: u32,
    #[command(flatten)]
    paths: Paths,
    /// Prints one line of JSON for each table, with all its differences.
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
struct Paths {
    /// Lets ${file:..} and file-source read below this directory. It can be repeated.
    #[arg(long, value_name = "DIRECTORY")]
    allow_path: Vec<PathBuf>,
}

#[derive(Args)]
struct Options {
    /// This worker's name, unique in its group. The default is the host's name and the port.
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    paths: Paths,
    /// The address of the REST API. Beyond loopback it needs TLS and a password.
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:8083")]
    listen: SocketAddr,
    /// A host name of the REST API, besides IP addresses, localhost and this machine's name. It can be repeated.
    #[arg(long, value_name = "NAME")]
    allow_host: Vec<String>,
    /// The REST API's certificate chain, as PEM.
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_certificate: Option<PathBuf>,
    /// The certificate's private key, as PEM.
    #[arg(long, value_name = "FILE", requires = "tls_certificate")]
    tls_key: Option<PathBuf>,
    /// Holds the password of the REST API, for basic authentication with any user name.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Listens beyond loopback without TLS or a password. Whoever reaches the port can then use the worker's secrets.
    #[arg(long)]
    insecure: bool,
    /// error, warn, info or debug. The log goes to standard error.
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    log_level: tracing::Level,
}

/// The exit code and the message.
struct Failure(u8, String);

impl<E: std::fmt::Display> From<E> for Failure {
    fn from(error: E) -> Self {
        Self(1, error.to_string())
    }
}

/// Runs the command line with these classes of connectors. See the [crate's example](crate).
pub fn main(connectors: Connectors) -> ExitCode {
    let command = Command::parse();
    crate::tls_provider();
    let result = tokio::runtime::Runtime::new().map_err(Failure::from).and_then(|runtime| {
        let result = runtime.block_on(run(command, connectors));
        runtime.shutdown_background();
        result
    });
    let Err(Failure(code, message)) = result else { return ExitCode::SUCCESS };
    eprintln!("error: {message}");
    code.into()
}

async fn run(command: Command, connectors: Connectors) -> Result<(), Failure> {
    match command {
        Command::Standalone { files, group, options } => serve(connectors, &group, Some(&files), options).await,
        Command::Distributed { group, options } => serve(connectors, &group, None, options).await,
        Command::Check { files, paths, json } => {
            let setup = paths.setup(connectors)?;
            let mut out = std::io::stdout();
            let checked = check(&setup, &files, Age::New).await;
            for (file, config, errors) in &checked {
                let errors = Vec::from_iter(errors.iter().map(Error::to_string));
                let warnings = setup.warnings(config);
                warnings
                    .iter()
                    .filter(|_| !json)
                    .try_for_each(|warning| writeln!(out, "{}: warning: {warning}", file.display()))?;
                match &errors[..] {
                    _ if json => writeln!(
                        out,
                        "{}",
                        json!({"file": file.to_string_lossy(), "errors": errors, "warnings": warnings})
                    )?,
                    [] => writeln!(out, "{}: no mistakes found", file.display())?,
                    _ => errors.iter().try_for_each(|error| writeln!(out, "{}: {error}", file.display()))?,
                }
            }
            let failed = checked.iter().filter(|(_, _, errors)| !errors.is_empty()).count();
            if failed == 0 { Ok(()) } else { Err(format!("{failed} of {} files cannot run", files.len()).into()) }
        }
        #[cfg(any(feature = "postgres", feature = "mysql"))]
        Command::Verify(verify) => verify.run(connectors).await,
        Command::Completions(completions) => {
            let script = completions.script(Command::command());
            Ok(std::io::stdout().write_all(script.as_bytes())?)
        }
        Command::Man(man) => man
            .write(Command::command())
            .map_err(|error| format!("cannot write into {}: {error}", man.directory.display()).into()),
        Command::Settings { class } => {
            let text = match class {
                Some(class) => reference::class(&connectors.named(&class)?) + &reference::common(),
                None => reference::page(&connectors),
            };
            Ok(std::io::stdout().write_all(text.as_bytes())?)
        }
    }
}

/// Runs a worker until SIGINT or SIGTERM. With files it is standalone.
async fn serve(
    connectors: Connectors,
    group: &str,
    files: Option<&[PathBuf]>,
    options: Options,
) -> Result<(), Failure> {
    let tls = options.tls_certificate.as_deref().zip(options.tls_key.as_deref());
    let is_protected = tls.is_some() && options.password_file.is_some();
    if !(options.listen.ip().is_loopback() || is_protected || options.insecure) {
        let advice = "add --tls-certificate, --tls-key and --password-file, or --insecure";
        return Err(Failure(3, format!("others could reach the REST API on {}; {advice}", options.listen)));
    }
    start_log(options.log_level);
    let setup = options.paths.setup(connectors)?;
    let listener = Listener::bind(options.listen, tls, options.password_file.as_deref()).await?;
    let host = gethostname::gethostname().to_string_lossy().into_owned();
    let name = options.name.unwrap_or_else(|| format!("{host}:{}", listener.address().port()));

    let mut configs = Vec::new();
    let mut mistakes = String::new();
    for (file, config, mut errors) in check(&setup, files.unwrap_or_default(), Age::MayHaveRun).await {
        if config.get("worker").is_some_and(|worker| !worker.is_empty() && *worker != name) {
            errors.push(Error::setting("worker", format!("it would never run, because this worker is {name}")));
        }
        // A system that is down must not keep the other connectors from running. Its task reports it.
        errors.retain(|error| !error.is_retriable());
        mistakes.extend(errors.iter().map(|error| format!("\n  {}: {error}", file.display())));
        configs.push(config);
    }
    if !mistakes.is_empty() {
        return Err(format!("nothing was started, because of these mistakes:{mistakes}").into());
    }
    let worker = match files {
        Some(_) => setup.standalone(Builder::from_env()?, group, &name, configs).await?,
        None => setup.distributed(Builder::from_env()?, group, &name).await?,
    };

    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tracing::info!(name, group, address = %listener.address(), "the worker has started");
    tokio::spawn(listener.serve(worker.clone(), [options.allow_host, vec![host]].concat()));
    let shutdown = async {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        tracing::info!("the worker is stopping");
    };
    Ok(worker.run(shutdown).await?)
}

fn start_log(level: tracing::Level) {
    use tracing_subscriber::{filter::Targets, prelude::*};
    // Below `warn`, the clients of other systems log URLs and statements, which may hold secrets.
    let targets = Targets::new().with_default(level.min(tracing::Level::WARN)).with_target("kauri", level);
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_target(false);
    tracing_subscriber::registry().with(lines).with(targets).try_init().ok();
}

impl Paths {
    fn setup(&self, connectors: Connectors) -> Result<Setup, Failure> {
        let mut setup = Setup::new(connectors);
        for path in &self.allow_path {
            setup.allow_path(path).map_err(|error| Failure(2, format!("--allow-path {}: {error}", path.display())))?;
        }
        Ok(setup)
    }
}

#[cfg(any(feature = "postgres", feature = "mysql"))]
impl Verify {
    async fn run(self, connectors: Connectors) -> Result<(), Failure> {
        use std::time::Duration;

        use tokio::time::Instant;

        use crate::connector::database::verify::{Event, Verification};
        const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
        const SHOWN_MAX: usize = 20;

        let setup = self.paths.setup(connectors)?;
        let resolve = |file: &Path| {
            let checked = read(file).map_err(Error::fatal).and_then(|config| setup.resolve(&config));
            checked.map_err(|error| Failure(2, format!("{}: {error}", file.display())))
        };
        let mut shown_at = Instant::now();
        let mut tables = 0;
        let mut failed = 0;
        let mut tell = |event| match event {
            Event::Progress(table, rows) if shown_at.elapsed() >= PROGRESS_INTERVAL => {
                eprintln!("{table}: {rows} rows so far");
                shown_at = Instant::now();
            }
            Event::Progress(..) => {}
            Event::Done(report) => {
                let count = report.differences.len();
                let is_equal = report.differences.is_empty() && report.error.is_none();
                tables += 1;
                failed += usize::from(!is_equal);
                let verdict = if is_equal { "equal".to_owned() } else { format!("{count} differences found") };
                let mut lines = vec![format!("{} and {}: {} rows, {verdict}", report.table, report.copy, report.rows)];
                lines.extend(
                    (report.changing > 0).then(|| format!("{} rows changed too often to be compared", report.changing)),
                );
                lines.extend(report.differences.iter().take(SHOWN_MAX).chain(&report.error).cloned());
                lines.extend((count > SHOWN_MAX).then(|| "--json names the others".to_owned()));
                writeln!(
                    std::io::stdout(),
                    "{}",
                    if self.json { json!(report).to_string() } else { lines.join("\n  ") }
                )
                .ok();
            }
        };
        let source = resolve(&self.source)?;
        let sink = resolve(&self.sink)?;
        let wait = Duration::from_secs(self.wait.into());
        Verification { source, sink, tables: &self.table, wait, background: None, tell: &mut tell }.run().await?;
        match failed {
            0 => Ok(()),
            _ => Err(format!(
                "{failed} of {tables} copies differ, or are more than {} s behind. The source's snapshot.request sends tables again",
                self.wait
            )
            .into()),
        }
    }
}

fn read(file: &Path) -> Result<Config, Box<dyn std::error::Error>> {
    Ok(config::from_named_json(&serde_json::from_slice(&std::fs::read(file)?)?)?)
}

/// Each file with its configuration and its mistakes.
async fn check<'a>(setup: &Setup, files: &'a [PathBuf], age: Age) -> Vec<(&'a Path, Config, Vec<Error>)> {
    let mut checked: Vec<(&Path, Config, _)> = Vec::new();
    let all = Vec::from_iter(files.iter().filter_map(|file| read(file).ok()));
    for file in files {
        let (config, errors) = match read(file).map_err(Error::fatal) {
            Ok(config) if checked.iter().any(|(_, other, _)| other.get("name") == config.get("name")) => {
                (config, vec![Error::setting("name", "an earlier file has a connector of this name")])
            }
            Ok(config) => match setup.check_beside(&config, checked.iter().map(|(_, other, _)| other)) {
                Ok(()) => (config.clone(), setup.check_with(&config, age, &all).await),
                Err(error) => (config, vec![error]),
            },
            Err(error) => (Config::new(), vec![error]),
        };
        checked.push((file, config, errors));
    }
    checked
}
