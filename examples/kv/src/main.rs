//! A sharded and replicated key-value service. See `docs/how-to/own-service.md`.

mod client;
mod server;
mod store;

use std::path::PathBuf;
use std::process::ExitCode;

use axum::serve::ListenerExt as _;
use clap::{Parser, Subcommand};
use reqwest::Method;
use slotkeeper_client::domain::{Address, ClusterName};
use slotkeeper_client::service::{Error, Node, Service};
use slotkeeper_client::{CacheOptions, Client, TopologyCache};

#[derive(Parser)]
struct Options {
    /// The URLs of the controllers
    #[arg(long, env = "SLOTKEEPER_ENDPOINT", value_delimiter = ',', default_value = "http://127.0.0.1:7373")]
    endpoint: Vec<String>,
    /// The name of the cluster
    #[arg(long, env = "SLOTKEEPER_CLUSTER", default_value = "default")]
    cluster: ClusterName,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a server
    Serve { address: Address, file: PathBuf },
    /// Run a mover
    Move,
    /// Print the value of a key
    Get { key: String },
    /// Set the value of a key
    Put { key: String, value: String },
}

async fn run(Options { endpoint, cluster, command }: Options) -> Result<(), Error> {
    let client = Client::builder(endpoint).token(read_variable("KV_TOKEN")?).build()?;
    let connect = async || Service::connect(&client, &cluster, &read_variable("KV_SECRET")?).await;
    let start_cache = || TopologyCache::start(&client, &cluster, CacheOptions::default());
    match command {
        Command::Serve { address, file } => {
            let node = Node::start(connect().await?, address.clone(), store::Sqlite::open(&file)?).await?;
            let listener = tokio::net::TcpListener::bind(address.to_string()).await?;
            axum::serve(listener.tap_io(|stream| _ = stream.set_nodelay(true)), server::route(node)).await?;
        }
        Command::Move => connect().await?.run_mover().await,
        Command::Get { key } => println!("{}", client::request(&start_cache(), Method::GET, &key, "").await?),
        Command::Put { key, value } => _ = client::request(&start_cache(), Method::PUT, &key, &value).await?,
    }
    Ok(())
}

fn read_variable(name: &str) -> Result<String, String> {
    std::env::var(name).map_err(|error| format!("cannot read {name}: {error}"))
}

#[tokio::main]
async fn main() -> ExitCode {
    tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
    let Err(error) = run(Options::parse()).await else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}
