//! Uses what the README shows, which must keep compiling in later releases:
//!
//! ```sh
//! cargo run -p vela-client --example readme -- pulsar://127.0.0.1:6650 [TOKEN [CA_FILE]]
//! ```

use std::time::Duration;

use vela_client::{
    Client, ClientBuilder, DeadLetterPolicy, Error, InitialPosition, Outgoing, Result,
    StartPosition, SubscriptionType, TlsOptions, auth, blocking, schema,
};

fn main() -> std::result::Result<(), Box<dyn std::error::Error>> {
    tokio::runtime::Runtime::new()?.block_on(async {
        let client = builder().build().await?;
        send_receive_and_read(&client).await?;
        send_in_other_ways(&client).await?;
        invoice_in_a_transaction(&client).await?;
        client.close();
        Ok::<_, Error>(())
    })?;
    Ok(send_from_a_thread()?)
}

fn builder() -> ClientBuilder {
    let mut arguments = std::env::args().skip(1);
    let url = arguments.next();
    let mut builder =
        Client::builder(url.as_deref().unwrap_or("pulsar://127.0.0.1:6650")).memory_limit(64 << 20);
    if let Some(token) = arguments.next() {
        builder = builder.auth(auth::Token::new(token));
    }
    if let Some(authorities) = arguments.next() {
        builder = builder.tls(TlsOptions::new().trust_certs_file(authorities));
    }
    builder
}

async fn send_receive_and_read(client: &Client) -> Result<()> {
    let consumer = client
        .consumer()
        .schema(schema::Text)
        .topic("orders")
        .subscription("s")
        .subscription_type(SubscriptionType::Shared)
        .build()
        .await?;

    let producer = client
        .producer("orders")
        .schema(schema::Text)
        .build()
        .await?;
    let receipt = producer
        .send(Outgoing::new("nut".to_owned()).key("k"))
        .await?;
    let id = receipt.await?;
    producer
        .send_and_wait(Outgoing::new("bolt".to_owned()))
        .await?;

    let message = consumer.receive().await?;
    println!("{} from {}", message.value()?, message.topic());
    consumer.ack(&message).await?;

    let mut reader = client
        .reader("orders")
        .start(StartPosition::after(id))
        .build()
        .await?;
    let next = reader.next().await?;
    println!(
        "then {:?} with the key {:?}",
        next.payload(),
        next.key_bytes()
    );

    reader.close().await?;
    consumer.close().await?;
    producer.close().await
}

async fn send_in_other_ways(client: &Client) -> Result<()> {
    let producer = client
        .producer("parts")
        .block_if_queue_full(false)
        .build()
        .await?;
    let not_text = Outgoing::new("washer".into())
        .key_string(&b"caf\xe9"[..])
        .property_bytes("origin", &b"\xff"[..]);
    match producer.try_send(not_text) {
        Ok(receipt) => receipt.detach(),
        Err(Error::MemoryBufferIsFull { .. }) => println!("no room: {:?}", producer.last_refusal()),
        Err(error) => return Err(error),
    }
    producer.send_with(b"screw".to_vec(), |id| println!("stored as {id:?}"))?;
    producer.close().await
}

async fn invoice_in_a_transaction(client: &Client) -> Result<()> {
    let parts = client
        .consumer()
        .topic("parts")
        .subscription("billing")
        .subscription_type(SubscriptionType::Shared)
        .subscription_initial_position(InitialPosition::Earliest)
        .dead_letter_policy(DeadLetterPolicy::new(3))
        .enable_batch_index_ack(true)
        .build()
        .await?;
    let invoices = client.producer("invoices").build().await?;

    let part = parts.receive().await?;
    let transaction = client.begin_transaction(Duration::from_secs(60)).await?;
    transaction
        .send(&invoices, part.payload().to_vec())
        .await?
        .detach();
    transaction.ack(&parts, &part).await?;
    transaction.commit().await?;
    println!("committed {}", transaction.id());

    invoices.close().await?;
    parts.close().await
}

fn send_from_a_thread() -> Result<()> {
    let client = blocking::Client::new(builder())?;
    let producer = client.producer("parts")?;
    producer.send(b"rivet".to_vec())?;
    producer.close()
}
