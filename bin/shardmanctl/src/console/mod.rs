//! `shardmanctl console`: a web page that shows the cluster, and metrics for Prometheus.
//!
//! The console is read-only. `questions` has the queries, `asker` the sessions that run them, and `metrics` formats the
//! results for Prometheus. The web page is in `page`; its script polls `/data/…`.

mod asker;
mod metrics;
mod questions;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use anyhow::Context;
use axum::Router;
use axum::extract::{Path, Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;

use crate::cli::ConsoleArguments;
use crate::connect;
use crate::exit::Refused;
use crate::output::Output;
use asker::Asker;
use questions::Question;

const PAGE: &str = include_str!("page/console.html");
const SCRIPT: &str = include_str!("page/console.js");
const STYLE: &str = include_str!("page/console.css");

/// Serves the console until the process is interrupted.
pub fn run(arguments: &ConsoleArguments, output: Output) -> anyhow::Result<()> {
    connect::runtime()?.block_on(async {
        let target = &arguments.target;
        let named = target.config()?;
        let asker = Arc::new(Asker::start(named, target.connect_timeout).await?);
        let listener = tokio::net::TcpListener::bind(arguments.listen)
            .await
            .context(Refused(format!("could not listen on {}", arguments.listen)))?;
        let address = listener.local_addr().context("the socket has no address")?;
        output.print(&format!("http://{address}/"), Clone::clone)?;
        let router = router(asker).layer(middleware::from_fn_with_state(address, check_host));
        axum::serve(listener, router).await.context("the console has ended")
    })
}

fn router(asker: Arc<Asker>) -> Router {
    let file = |kind: &'static str, text: &'static str| {
        get(move || async move { ([(header::CONTENT_TYPE, kind)], text) })
    };
    Router::new()
        .route("/", file("text/html; charset=utf-8", PAGE))
        .route("/console.js", file("text/javascript; charset=utf-8", SCRIPT))
        .route("/console.css", file("text/css; charset=utf-8", STYLE))
        .route("/data/{question}", get(data))
        .route("/metrics", get(figures))
        .with_state(asker)
}

/// Guards against DNS rebinding, by which another site's page could read the answers: on a loopback address, only
/// requests for that address or for localhost are served.
async fn check_host(State(address): State<SocketAddr>, request: Request, next: Next) -> Response {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    if address.ip().is_loopback() && !host.is_some_and(is_this_machine) {
        return (StatusCode::FORBIDDEN, "ask for localhost\n").into_response();
    }
    let mut response = next.run(request).await;
    let headers = response.headers_mut();
    let only_ours = HeaderValue::from_static("default-src 'self'; frame-ancestors 'none'");
    headers.insert(header::CONTENT_SECURITY_POLICY, only_ours);
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

fn is_this_machine(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() => name,
        _ => host,
    };
    let address = name.trim_start_matches('[').trim_end_matches(']');
    name.eq_ignore_ascii_case("localhost")
        || address.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

async fn data(State(asker): State<Arc<Asker>>, Path(name): Path<String>) -> Response {
    let Some(question) = Question::named(&name) else {
        return (StatusCode::NOT_FOUND, "no such question\n").into_response();
    };
    match asker.ask(question).await {
        Ok(answer) => ([(header::CONTENT_TYPE, "application/json")], answer).into_response(),
        Err(error) => failure(&error),
    }
}

async fn figures(State(asker): State<Arc<Asker>>) -> Response {
    let read = async {
        let nodes = asker.ask(&questions::NODES).await?;
        let checks = asker.ask(&questions::HEALTH).await?;
        let nodes: Vec<metrics::Node> = serde_json::from_str(&nodes)?;
        anyhow::Ok(metrics::render(&nodes, &serde_json::from_str::<Vec<_>>(&checks)?))
    };
    match read.await {
        Ok(text) => ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], text).into_response(),
        Err(error) => failure(&error),
    }
}

fn failure(error: &anyhow::Error) -> Response {
    (StatusCode::BAD_GATEWAY, format!("{error:#}\n")).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_this_machine_are_served_on_loopback() {
        for host in
            ["localhost", "LOCALHOST:8532", "127.0.0.1", "127.0.0.1:80", "[::1]:80", "[::1]"]
        {
            assert!(is_this_machine(host), "{host}");
        }
        for host in ["", "example.com", "localhost.example.com:8532", "10.0.0.1:80", "[::2]:1"] {
            assert!(!is_this_machine(host), "{host}");
        }
    }
}
