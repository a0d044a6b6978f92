//! The real console, connected over loopback to a node in virtual time.

use std::{cell::RefCell, io, net, rc::Rc};

use kauri_console::{Diagnosis, Setup};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    runtime,
    task::{LocalSet, spawn_local},
};

use super::{
    meter::Account,
    node::Node,
    ordinary::{DEAD_LETTERS, GROUPS, MIRROR, TOPIC},
};

pub(super) struct View {
    pub(super) path: String,
    pub(super) status: u16,
    /// The most memory that the console held for it.
    pub(super) bytes: usize,
}

/// Opens every page and its JSON. `port` listens where the node advertises itself.
pub(super) fn load_views(node: &Rc<RefCell<Node>>, port: &net::TcpListener) -> Vec<View> {
    let runtime = runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let views = async {
        port.set_nonblocking(true)?;
        let (clients, node) = (TcpListener::from_std(port.try_clone()?)?, Rc::clone(node));
        spawn_local(async move {
            while let Ok((stream, _)) = clients.accept().await {
                spawn_local(relay(Rc::clone(&node), stream));
            }
        });
        let setup = Setup {
            bootstrap: port.local_addr()?.to_string(),
            hosts: Vec::new(),
            security: None,
            registry: None,
            connect: Vec::new(),
            // The doctor belongs to the `kauri` command, and reads only the states of replicas.
            doctor: |_, _| {
                let (partitions, stopped, mirrored, metadata_stopped, findings, balance) = Default::default();
                Box::pin(
                    async move { Ok(Diagnosis { partitions, stopped, mirrored, metadata_stopped, findings, balance }) },
                )
            },
            dev: None,
        };
        let browsers = TcpListener::bind("127.0.0.1:0").await?;
        let address = browsers.local_addr()?;
        spawn_local(kauri_console::serve(browsers, setup));
        let (mut views, before) = (Vec::new(), Account::Console.read().live);
        for path in paths() {
            let (mut stream, mut line) = (TcpStream::connect(address).await?, *b"HTTP/1.1 200");
            stream
                .write_all(format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n").as_bytes())
                .await?;
            stream.read_exact(&mut line).await?;
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
            let status = String::from_utf8_lossy(&line[9..]).parse().unwrap();
            views.push(View { path, status, bytes: (Account::Console.read().peak - before).unsigned_abs() });
        }
        io::Result::Ok(views)
    };
    Account::Console.run(|| LocalSet::new().block_on(&runtime, views)).unwrap()
}

fn paths() -> Vec<String> {
    let mut paths = Vec::new();
    for route in kauri_console::view_paths() {
        for (topic, group) in [TOPIC, MIRROR, DEAD_LETTERS].into_iter().zip(GROUPS) {
            let path = route.replace("/reset", "/reset?to=earliest&topic={topic}");
            paths.push(path.replace("{topic}", topic).replace("{group}", group).replace(['{', '}'], ""));
        }
    }
    paths.sort();
    paths.dedup();
    paths
}

async fn relay(node: Rc<RefCell<Node>>, mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let connection = node.borrow_mut().connect();
    loop {
        let mut frame = vec![0; stream.read_u32().await? as usize];
        stream.read_exact(&mut frame).await?;
        let response = Account::Test.run(|| node.borrow_mut().exchange(&[(connection, frame.into())]).remove(0));
        stream.write_all(&response.ok_or(io::ErrorKind::ConnectionAborted)?).await?;
    }
}
