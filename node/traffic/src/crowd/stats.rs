//! The statistics of a synthetic member.

use p2p_proto::v1::{GetNodeStatsRequest, Stats};
use std::future::{Ready, ready};
use tonic::{Request, Response, Status, server::UnaryService};

/// The method that [`Report`] serves.
pub(crate) const PATH: &str = "/p2p.v1.InsightService/GetNodeStats";

/// Responds to every request with the same statistics. The real node requests them when it gathers those of the cluster.
#[derive(Clone)]
pub(crate) struct Report(pub(crate) Stats);

impl UnaryService<GetNodeStatsRequest> for Report {
    type Response = Stats;
    type Future = Ready<Result<Response<Stats>, Status>>;

    fn call(&mut self, _: Request<GetNodeStatsRequest>) -> Self::Future {
        ready(Ok(Response::new(self.0.clone())))
    }
}
