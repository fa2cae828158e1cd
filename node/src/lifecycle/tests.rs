//! Opens a node for other modules' tests, without starting its tasks.

use std::sync::Arc;

use borough_node_storage::identity::DataDir;

use super::RunError;
use super::open::{check, recover};
use crate::node::Node;
use crate::{Config, Environment};

/// [`check`] and [`recover`].
pub(crate) async fn build(
    config: Config,
    dir: DataDir,
    environment: Environment,
) -> Result<Arc<Node>, RunError> {
    let checked = check(&config, &dir, environment.connector).await?;
    recover(config, dir, environment, checked, None).await
}
