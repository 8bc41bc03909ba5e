//! The settings that a reload cannot change: those of sockets, threads and the proxy's own access.
//! For all others, `crate::services` starts what is new and keeps the rest running.

use mandoline_core::model::user_error::UserError;

use crate::config::ProxyConfig;
use crate::config::listener::ListenerConfig;
use crate::file::settings::ProxySettings;

/// Fails if a new configuration changes a setting that needs a restart, and names the setting.
pub(crate) fn check_reload(
    old_settings: &ProxySettings,
    old_config: &ProxyConfig,
    new_settings: &ProxySettings,
    new_config: &ProxyConfig,
) -> Result<(), UserError> {
    let old = &old_settings.args;
    let new = &new_settings.args;
    let changes = [
        ("listen", without_certificates(old_config) != without_certificates(new_config)),
        ("admin", old_config.admin != new_config.admin),
        ("workers", old_config.workers != new_config.workers),
        ("id", old_config.id != new_config.id),
        ("watch_listen", old.watch_listen != new.watch_listen),
        ("ready_listen", old.ready_listen != new.ready_listen),
        ("handover", old.handover != new.handover),
        ("tls_cert", old.access.tls_cert != new.access.tls_cert),
        ("tls_key", old.access.tls_key != new.access.tls_key),
        ("tls_ca", old.access.tls_ca != new.access.tls_ca),
        ("tls_crl", old.access.tls_crl != new.access.tls_crl),
        ("access_file", old.access.access_file != new.access.access_file),
        ("token_file", old.access.token_file != new.access.token_file),
        ("insecure", old.access.insecure != new.access.insecure),
        ("documents.cache", old_settings.document_cache() != new_settings.document_cache()),
    ];
    match changes.into_iter().find(|(_, has_changed)| *has_changed) {
        Some((name, _)) => Err(UserError::new(format!(
            "{name} cannot change while the proxy runs: restart the proxy, or undo the change"
        ))),
        None => Ok(()),
    }
}

/// Returns the listeners without their lists of certificates, which a running listener follows.
fn without_certificates(config: &ProxyConfig) -> Vec<ListenerConfig> {
    let mut listeners = config.listeners.clone();
    listeners.iter_mut().flat_map(|it| &mut it.tls).for_each(|tls| tls.certificates.clear());
    listeners
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sockets_and_threads_need_a_restart_and_routes_do_not() {
        let folder = tempfile::tempdir().unwrap();
        let read = |text: &str| {
            let file = folder.path().join("proxy.yaml");
            std::fs::write(&file, text).unwrap();
            let settings = ProxySettings::of_file(file, None).unwrap();
            let config = settings.build().unwrap().config;
            (settings, config)
        };
        let old = read("{id: a, workers: 1}");
        for (text, setting) in [
            ("{id: a, workers: 1, routes: [{job: carts}]}", None),
            ("{id: a, workers: 1, listen: '127.0.0.1:8080'}", None),
            ("{id: a, workers: 1, listen: '127.0.0.1:8081'}", Some("listen")),
            ("{id: a, workers: 1, admin: '127.0.0.1:8081'}", Some("admin")),
            ("{id: a, workers: 2}", Some("workers")),
            ("{id: b, workers: 1}", Some("id")),
            ("{id: a, workers: 1, handover: elsewhere}", Some("handover")),
        ] {
            let new = read(text);
            let refused = check_reload(&old.0, &old.1, &new.0, &new.1).err();
            let refused = refused.map(|error| error.line());
            let named = refused.as_ref().and_then(|error| error.split_once(" cannot change"));
            assert_eq!(named.map(|(name, _)| name), setting, "{text}");
        }
    }
}
