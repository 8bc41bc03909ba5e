//! A proxy as a process: its start from options and file, its ports, and its end.

mod socket_source;
mod unknown_jobs;
mod readiness;

use std::net::TcpListener;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use mandoline::Hub;
use mandoline_cli_support::{ports, shutdown_signal};
use mandoline_config_values::text::Text;
use mandoline_config_values::yaml_file::log_warning;
use mandoline_control_port::access_config::AccessConfig;
use mandoline_control_port::port::FollowerPort;
use mandoline_core::model::user_error::UserError;
use mandoline_upstream::descriptors;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tracing::info;

use crate::active_config::ActiveConfig;
use crate::documents::in_force::{DocumentsInForce, NextConfig};
use crate::file::built_config::misspelt_stages;
use crate::file::options::ProxyArgs;
use crate::file::settings::{ProxyFile, ProxySettings};
use crate::file::watched_files::WatchedFiles;
use crate::listeners::handover::{self, HandoverOffer};
use crate::process::readiness::{after_notice, bind_ready_port};
use crate::process::socket_source::{SocketSource, no_sockets};
use crate::process::unknown_jobs::report_unknown_jobs;
use crate::proxy::{Proxy, ProxyStartError};
use crate::reload::triggers::ConfigReload;
use crate::services::ProxyServices;
use crate::upstreams::certificate_review::CertificateReview;

/// Runs a proxy until a signal stops it, or a new process takes over.
pub async fn run(mut args: ProxyArgs) -> Result<ExitCode, UserError> {
    // This must come first, because it removes variables from the environment.
    let inherited = handover::from_service_manager().map_err(|error| {
        UserError::new("cannot use the sockets of the service manager").because(error)
    })?;
    let files = descriptors::raise();
    let clients = descriptors::for_clients();
    info!(files, clients, "Limits on open files and client connections");
    // The stamps are older than the texts, so a change during the start causes a reload.
    let mut watched = WatchedFiles::new(args.config.as_deref());
    let file = ProxyFile::read(args.clone())?;
    let settings = ProxySettings::new(&file, &Arc::default())?;
    // A random name stays the same after a reload.
    args.id.get_or_insert_with(|| Text(settings.id()));
    let access = settings.args.access.load()?;
    let leaving = shutdown_signal::on_signal()?;
    let stop = match settings.args.ready_listen {
        Some(_) => after_notice(leaving.clone(), interrupts()?),
        None => leaving.clone(),
    };
    let hub = Hub::new();
    let watch = bind_watch_port(&settings, &access)?;
    let served_hub = watch.is_some().then(|| hub.clone());
    let peers_at = watch.as_ref().and_then(|watch| watch.local_addr().ok());
    let mut proxy_services =
        ProxyServices::new(access.clone(), served_hub, settings.id()).with_peers(peers_at, &stop);
    let lender = Routes::new(proxy_services.limit_lender());
    let starting = DocumentsInForce::start(&settings, &mut proxy_services);
    let Some(documents) = leaving.run_until_cancelled(starting).await else {
        return Ok(ExitCode::SUCCESS);
    };
    let mut documents = documents?;
    let NextConfig { settings, built, documents: chosen } =
        documents.build(&file, FIRST_TEXTS_TIMEOUT, &mut watched).await?;
    settings.warnings().iter().for_each(log_warning);
    misspelt_stages(&built.config).iter().for_each(log_warning);
    // One host without a certificate must not keep the others from being served.
    CertificateReview::of(&built.config).faults.iter().for_each(log_warning);
    let (started, services) = proxy_services.start(&built.plan)?;
    proxy_services.adopt(started);
    let config = ActiveConfig { config: built.config, services };
    documents.adopt(chosen, &mut proxy_services).await;
    file.remote.adopt();
    proxy_services.wait_for_flags().await;
    let mut socket_source = SocketSource::new(inherited, &settings, &proxy_services).await?;
    let sockets = socket_source.sockets(&config)?;
    let offer = sockets.share().map_err(|error| {
        UserError::new("cannot share the sockets with the next process").because(error)
    })?;
    let ready_port = settings.args.ready_listen.map(bind_ready_port).transpose()?;
    let proxy = Proxy::start_on(sockets, config, &stop).map_err(not_started)?;
    if let Some(listener) = ready_port {
        proxy.serve_readiness(listener, leaving);
    }
    extend_grace_on_interrupt(proxy.patient())?;
    // The admin address answers already.
    let requests = proxy.reloader().reload_requests();
    proxy_services.report_pauses(proxy.pauses());
    let offer = socket_source.finish_takeover(offer, proxy.handed_over(), &stop)?;
    let addresses: Vec<String> = proxy.addresses().iter().map(ToString::to_string).collect();
    eprintln!("proxy: requests for {} at {}", settings.jobs(), addresses.join(", "));
    // This task ends by itself after a second.
    drop(tokio::spawn(report_unknown_jobs(proxy_services.clerks())));
    let port =
        FollowerPort { hub, assigners: settings.assigners(), calls: lender, ..Default::default() };
    let reload = ConfigReload {
        args,
        pending: None,
        started: settings,
        file,
        watched,
        documents,
        services: proxy_services,
        reloader: proxy.reloader(),
        requests,
    };
    let reloading = tokio::spawn(reload.run(stop.clone()));
    match watch {
        Some(listener) => port
            .serve(listener, &access, stop.clone())
            .await
            .map_err(|error| UserError::new("the server for watchers failed").caused_by(&error))?,
        None => stop.cancelled().await,
    }
    // If a new process took over, it also serves the admin address.
    let is_taken = offer.as_ref().is_some_and(HandoverOffer::is_taken);
    drop(offer);
    if is_taken {
        proxy.stop_after_handover().await;
    } else {
        proxy.stop().await;
    }
    // Requests need the services until the last one has ended.
    if let Ok(proxy_services) = reloading.await {
        proxy_services.stop().await;
    }
    eprintln!("proxy: stopped");
    Ok(ExitCode::SUCCESS)
}

/// Makes the stop by SIGINT let long responses finish. A restart needs the quick stop of SIGTERM,
/// because new clients wait for the next process.
fn extend_grace_on_interrupt(patient: CancellationToken) -> Result<(), UserError> {
    let mut interrupt = interrupts()?;
    // It ends with the process.
    drop(tokio::spawn(async move {
        if interrupt.recv().await.is_some() {
            patient.cancel();
        }
    }));
    Ok(())
}

fn interrupts() -> Result<Signal, UserError> {
    signal(SignalKind::interrupt())
        .map_err(|error| UserError::new("cannot listen for signals").because(error))
}

/// The time to fetch the texts that the configuration names by URL, before the proxy starts without
/// them.
const FIRST_TEXTS_TIMEOUT: Duration = Duration::from_secs(10);

/// Binds the port for processes that watch the assignment, if the settings have one.
fn bind_watch_port(
    settings: &ProxySettings,
    access: &AccessConfig,
) -> Result<Option<TcpListener>, UserError> {
    let Some(address) = settings.args.watch_listen else { return Ok(None) };
    access
        .check(address)
        .map_err(|error| UserError::new("the watch address is open to strangers").because(error))?;
    ports::bind(address, "watchers", "--watch-listen").map(Some)
}

fn not_started(error: ProxyStartError) -> UserError {
    match error {
        ProxyStartError::Sockets(error) => no_sockets(error),
        error => UserError::new("the proxy did not start").caused_by(&error),
    }
}
