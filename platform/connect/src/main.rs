//! `kauri-connect`, with the connectors whose Cargo features are on.

fn main() -> std::process::ExitCode {
    kauri_connect::main(kauri_connect::Connectors::built_in())
}
