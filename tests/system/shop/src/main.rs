//! The two services of the worked system (docs/guide/worked-system.md). Each runs until SIGTERM.

mod sales;
mod shipping;

use std::{env, process::ExitCode};

use kauri_client::Builder;
use kauri_schema::{Http, Registry};
use kauri_streams::App;
use tokio::signal::unix::{SignalKind, signal};

const USAGE: &str = "\
usage: kauri-shop sales REGISTRY STATE-DIRECTORY
       kauri-shop shipping REGISTRY DATABASE-HOST:PORT

The KAURI_SDK_ variables name the cluster and the login, and PGPASSWORD has the database's password.
tests/system/shop/run starts the whole system.";

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

#[tokio::main]
async fn main() -> ExitCode {
    tracing_subscriber::fmt().init();
    let result = match &Vec::from_iter(env::args().skip(1))[..] {
        [service, registry, place] if service == "sales" || service == "shipping" => {
            run(service, registry, place).await
        }
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    result.inspect_err(|error| eprintln!("error: {error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

async fn run(service: &str, registry: &str, place: &str) -> Result {
    let mut terminate = signal(SignalKind::terminate())?;
    let kauri = Builder::from_env()?.connect().await?;
    let (user, password) = (env::var("KAURI_SDK_USER")?, env::var("KAURI_SDK_PASSWORD")?);
    let registry = Registry::with(Http::new(registry)?.login(&user, password));
    if service == "sales" {
        let app = App::new("sales", move |t| sales::topology(t, &registry));
        return Ok(app.state_directory(place).run_until(&kauri, terminate.recv()).await?);
    }
    tokio::select! {
        result = shipping::run(&kauri, &registry, place) => result?,
        _ = terminate.recv() => {}
    }
    Ok(kauri.close().await?)
}
