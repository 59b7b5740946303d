//! Runs a job whose effect lies outside the database, such as sending an invoice, at most once.
//!
//! After a failover, the former owner of a slot can still be at work. Both workers would run its jobs, so each first
//! takes the job in the database.

use anyhow::Result;
use deadpool_postgres::Pool;

/// Runs the job `name`, unless some worker has taken it before. Returns whether this call has run it.
pub async fn run_once(database: &Pool, name: &str) -> Result<bool> {
    let connection = database.get().await?;
    // The row commits before the job begins. In one transaction with the job, a crash would roll it back.
    let has_taken: bool = connection.query_one("SELECT take_job($1)", &[&name]).await?.try_get(0)?;
    if !has_taken {
        return Ok(false);
    }
    tracing::info!("running job {name:?}");
    connection.execute("UPDATE jobs SET finished_at = now() WHERE name = $1", &[&name]).await?;
    Ok(true)
}
