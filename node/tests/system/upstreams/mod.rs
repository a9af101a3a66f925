//! Processes behind a node: services that it provides without implementing them.
//!
//! | file | what it tests |
//! |---|---|
//! | `process` | support: a greeter process, with or without reflection and health checks |
//! | `connections` | further connections when one is full, replacements for dead ones |
//! | `calls` | calls of every kind through another node arrive as sent, with deadlines and cancellation |
//! | `backpressure` | streams that wait for window: their memory, and their end |
//! | `balance` | instances that fail, stop or are drained, and where their calls go |
//! | `costs` | allocations per call, call threads, the peer stream without a schema |
//! | `registrations` | services come and go: registered, with a lease, or from the configuration |
//! | `replacements` | CA files and host names that change while a node runs |
//! | `schemas` | services without a schema, patterns, .proto files, reflection |
//! | `instances` | several processes of a service on one host; Unix sockets |
//! | `credentials` `client_certificates` `timeouts` | a service's own authentication; its own timeouts |
//! | `insight` | statistics, taps and the access log; `scripts/e2e/test_service_stats.py` adds the commands and the page |
//! | `listeners` `tcp` | ports without TLS, namespaces; TCP services |
//! | `active_instance` | services with `one_active`: failovers, and a second primary |
//! | `http_services` | HTTP requests from the router to their servers |
//! | `policy` | the cluster's policy: workloads, rules, routes, and nodes that lack it |
//! | `defaults` | who may make a call that no rule lists, and whose forwarded certificates are trusted |
//! | `relays` | outbound-only nodes and their relays; `scripts/e2e/test_nat.py` adds NAT and broken links |
//! | `web` | Connect and gRPC-Web, CORS, the public certificate; `scripts/e2e/test_web_clients.py` adds the clients of others |
//! | `states` | draining, disabling and health, and who takes over |
//! | `silence` `restarts` | frozen hosts and processes, dead connections, stalled uploads; what callers see of a restart |
//! | `hostile` `liars` | processes that send nonsense, hang, hang up or lie: a precise status, and a counter |
//! | `collector` `traces` | a trace collector; one trace across nodes and processes |

mod active_instance;
mod backpressure;
mod balance;
mod calls;
mod client_certificates;
mod collector;
mod connections;
mod costs;
mod credentials;
mod defaults;
mod hostile;
mod http_listeners;
mod http_services;
mod insight;
mod instances;
mod liars;
mod listeners;
mod outages;
mod outcomes;
mod policy;
mod process;
mod providers;
mod registrations;
mod relays;
mod replacements;
mod restarts;
mod schemas;
mod silence;
mod split_brain;
mod states;
mod tcp;
mod timeouts;
mod traces;
mod web;
