//! Publishes each message of the topic `words` in upper case to `shouts` exactly once, even if this
//! program is killed:
//!
//! ```sh
//! cargo run -p vela-client --example exactly_once -- pulsar://127.0.0.1:6650
//! ```

use std::time::Duration;

use vela_client::{Client, InitialPosition, Result, SubscriptionType};

#[tokio::main]
async fn main() -> Result<()> {
    let url = std::env::args().nth(1);
    let client = Client::builder(url.as_deref().unwrap_or("pulsar://127.0.0.1:6650"))
        .build()
        .await?;
    let words = client
        .consumer()
        .topic("words")
        .subscription("shouting")
        .subscription_type(SubscriptionType::Shared)
        .subscription_initial_position(InitialPosition::Earliest)
        .build()
        .await?;
    let shouts = client.producer("shouts").build().await?;
    loop {
        let word = words.receive().await?;
        let transaction = client.begin_transaction(Duration::from_secs(10)).await?;
        let work = async {
            let shout = word.payload().to_ascii_uppercase();
            transaction.send(&shouts, shout).await?.detach();
            transaction.ack(&words, &word).await
        };
        // If a step has failed, `commit` aborts the transaction.
        if let Err(error) = work.await.and(transaction.commit().await) {
            eprintln!("{}: {error}", transaction.id());
            // If the transaction was committed despite the error, the message is already
            // acknowledged and is not redelivered.
            words.nack(&word).await?;
        }
    }
}
