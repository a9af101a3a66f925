//! The parts that a start has built, and the groups of them that several services share.
//!
//! [`Parts`] stays within `app`. Every other module gets only the handles that it uses.

use crate::{
    diagnose::node::{instances::InstanceChecks, policy::PolicyChecks, report::OwnReport},
    local_node::LocalNode,
    rpc::{
        active_log::ActiveLog,
        events::EventSources,
        generic::GenericCalls,
        insight::{LocalListeners, Statistics},
        services::UserServices,
        system::NodeFacts,
    },
};
use p2p_auth::{Auth, audit::Audit, token::Issuer};
use p2p_cluster::enrol::{Enrolment, Rotation};
use p2p_config::RunningConfig;
use p2p_proxy::{insight::Insight, limit::Limits, registry::Registry, router::Router, upstream::Upstreams};
use p2p_telemetry::trace::Tracer;
use p2p_transport::shutdown::ShutdownWatch;
use std::sync::Arc;

/// The parts from which the stack, the gateway and the built-in services are wired.
#[derive(Debug)]
pub(super) struct Parts {
    pub(super) facts: NodeFacts,
    pub(super) local: LocalNode,
    pub(super) enrolment: Arc<Enrolment>,
    /// Signs access tokens.
    pub(super) issuer: Arc<Issuer>,
    /// Rotates the CA.
    pub(super) rotation: Arc<Rotation>,
    pub(super) router: Arc<Router>,
    pub(super) registry: Arc<Registry>,
    pub(super) active_log: Arc<ActiveLog>,
    pub(super) auth: Arc<Auth>,
    pub(super) insight: Arc<Insight>,
    pub(super) tracer: Tracer,
    pub(super) limits: Arc<Limits>,
    pub(super) audit: Arc<Audit>,
    pub(super) upstreams: Arc<Upstreams>,
    pub(super) shutdown: ShutdownWatch,
    /// The current configuration, and a way to reload it.
    pub(super) running: RunningConfig,
}

impl Parts {
    pub(super) fn generic_calls(&self) -> GenericCalls {
        GenericCalls {
            registry: self.registry.clone(),
            auth: self.auth.clone(),
            limits: self.limits.clone(),
            audit: self.audit.clone(),
            router: self.router.clone(),
        }
    }

    pub(super) fn event_sources(&self) -> EventSources {
        EventSources {
            local: self.local.clone(),
            registry: self.registry.clone(),
            active_log: self.active_log.clone(),
        }
    }

    pub(super) fn user_services(&self) -> UserServices {
        UserServices {
            registry: self.registry.clone(),
            gossip: self.local.gossip.clone(),
            upstreams: self.upstreams.clone(),
        }
    }

    pub(super) fn local_listeners(&self) -> LocalListeners {
        LocalListeners {
            services: self.user_services(),
            running: self.running.clone(),
            insight: self.insight.clone(),
        }
    }

    pub(super) fn policy_checks(&self) -> PolicyChecks {
        PolicyChecks {
            local: self.local.clone(),
            auth: self.auth.clone(),
            registry: self.registry.clone(),
            upstreams: self.upstreams.clone(),
            running: self.running.clone(),
        }
    }

    pub(super) fn statistics(&self) -> Statistics {
        Statistics {
            local: self.local.clone(),
            auth: self.auth.clone(),
            insight: self.insight.clone(),
            services: self.user_services(),
            listeners: self.local_listeners(),
            instances: InstanceChecks {
                local: self.local.clone(),
                registry: self.registry.clone(),
                router: self.router.clone(),
            },
            report: self.own_report(),
        }
    }

    fn own_report(&self) -> OwnReport {
        OwnReport {
            local: self.local.clone(),
            auth: self.auth.clone(),
            insight: self.insight.clone(),
            running: self.running.clone(),
            policy: self.policy_checks(),
        }
    }
}
