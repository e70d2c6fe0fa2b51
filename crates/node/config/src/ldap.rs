//! Reads the settings of the LDAP backend.

use auth::config::{Backend, ChainEntry, DnLookup, LdapConfig, Searcher};
use auth::ldap::query::{Query, check_attribute, check_pattern};
use url::Url;

use super::Reject;
use super::keys::Settings;
use crate::rabbitmq::queries;

impl Settings {
    pub(super) fn ldap_backend(&self, chain: &[ChainEntry], reject: Reject<'_>) -> LdapConfig {
        let keys = self.auth_ldap.clone();
        let mut reject = |key: &str, reason: &str| reject(&format!("auth.ldap.{key}"), reason);
        let is_server = |url: &Url| {
            ["ldap", "ldaps"].contains(&url.scheme()) && url.has_host() && url.username().is_empty()
        };
        let servers: Vec<Url> =
            keys.servers.iter().filter_map(|it| it.parse().ok().filter(is_server)).collect();
        if servers.len() < keys.servers.len().max(1) {
            reject(
                "servers",
                "must list URLs such as \"ldaps://dc1.example.com\" when auth.backends includes ldap",
            );
        }
        let user_bind_pattern =
            keys.user_bind_pattern.unwrap_or_else(|| keys.user_dn_pattern.clone());
        for (key, pattern) in
            [("user_dn_pattern", &keys.user_dn_pattern), ("user_bind_pattern", &user_bind_pattern)]
        {
            if let Err(reason) = check_pattern(pattern) {
                reject(key, &reason);
            } else if !pattern.contains("${username}") && !pattern.contains("${ad_user}") {
                reject(key, "must contain ${username}, or one password would admit every name");
            }
        }
        let dn_lookup = keys.dn_lookup_attribute.map(|attribute| {
            check_attribute(&attribute)
                .unwrap_or_else(|reason| reject("dn_lookup_attribute", &reason));
            if keys.dn_lookup_base.is_none() {
                reject("dn_lookup_base", "required with dn_lookup_attribute");
            }
            let searcher = searcher(keys.dn_lookup_bind, keys.dn_lookup_password, |it| {
                reject("dn_lookup_password", it);
            });
            DnLookup { base: keys.dn_lookup_base.clone().unwrap_or_default(), attribute, searcher }
        });
        let mut config = LdapConfig {
            servers,
            start_tls: keys.start_tls,
            ca: keys.ca,
            identity: keys
                .certificate
                .map(|certificate| (certificate.clone(), keys.key.unwrap_or(certificate))),
            verifies_server: keys.verify,
            server_name: keys.server_name,
            timeout: keys.timeout,
            cache_ttl: keys.cache_ttl,
            user_dn_pattern: keys.user_dn_pattern,
            user_bind_pattern,
            dn_lookup,
            other_bind: searcher(keys.other_bind, keys.other_password, |it| {
                reject("other_password", it);
            }),
            group_lookup_base: keys.group_lookup_base.or(keys.dn_lookup_base).unwrap_or_default(),
            vhost_query: Query::Constant(false),
            resource_query: Query::Constant(false),
            topic_query: Query::Constant(false),
            tag_queries: Vec::new(),
        };
        if chain.iter().any(|entry| entry.authorization == Backend::Ldap) {
            let has_password = chain
                .iter()
                .all(|it| it.authorization != Backend::Ldap || it.authentication == Backend::Ldap);
            self.add_queries(&mut config, has_password, &mut reject);
        } else if queries::parse_tags(&keys.tag_queries)
            .is_ok_and(|tags| tags.iter().any(|it| it.1 != Query::Constant(false)))
        {
            reject(
                "tag_queries",
                "tags come from the backend that supplies the permissions; give them to each internal user",
            );
        }
        config
    }

    /// `has_password` says whether every user whom the directory authorises logs in to it.
    fn add_queries(&self, config: &mut LdapConfig, has_password: bool, reject: Reject<'_>) {
        let keys = &self.auth_ldap;
        let missing = "required when ldap supplies the permissions; RabbitMQ's default, which allows every \
                       user everything, is {constant, true}";
        for (key, text, query) in [
            ("vhost_access_query", keys.vhost_access_query.as_ref(), &mut config.vhost_query),
            (
                "resource_access_query",
                keys.resource_access_query.as_ref(),
                &mut config.resource_query,
            ),
            ("topic_access_query", Some(&keys.topic_access_query), &mut config.topic_query),
        ] {
            match text.map_or_else(|| Err(missing.to_owned()), |text| queries::parse(text)) {
                Ok(parsed) => *query = parsed,
                Err(reason) => reject(key, &reason),
            }
        }
        match queries::parse_tags(&keys.tag_queries) {
            Ok(parsed) => config.tag_queries = parsed,
            Err(reason) => reject("tag_queries", &reason),
        }
        let later = [&config.vhost_query, &config.resource_query, &config.topic_query];
        if config.other_bind == Searcher::User
            && (!has_password || later.iter().any(|it| it.searches()))
        {
            let reason = "the queries need an account, because a user's password is not kept; give the DN of a \
                          service account, or \"anon\"";
            reject("other_bind", reason);
        }
        let mut all = later.into_iter().chain(config.tag_queries.iter().map(|(_, query)| query));
        let is_nested =
            |query: &Query| query.any(&mut |it| matches!(it, Query::InGroupNested { .. }));
        if config.group_lookup_base.is_empty() && all.any(is_nested) {
            reject("group_lookup_base", "required for in_group_nested");
        }
    }
}

fn searcher(name: String, password: Option<String>, reject: impl FnOnce(&str)) -> Searcher {
    match (&*name, password) {
        ("as_user", _) => Searcher::User,
        ("anon", _) => Searcher::Anonymous,
        (_, Some(password)) => Searcher::Service { dn: name, password },
        (_, None) => {
            reject("required for a service account");
            Searcher::Anonymous
        }
    }
}
