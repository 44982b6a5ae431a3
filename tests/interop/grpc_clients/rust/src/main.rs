//! The crate `rocketmq`, driven by the commands that chaos/apache/driver.py describes.

use std::collections::HashMap;
use std::error::Error;
use std::pin::Pin;
use std::sync::{Arc, LazyLock, Mutex, mpsc};
use std::time::Duration;

use rocketmq::conf::{ClientOption, ProducerOption, SimpleConsumerOption};
use rocketmq::error::ClientError;
use rocketmq::model::common::{FilterExpression, FilterType};
use rocketmq::model::message::{Message, MessageBuilder, MessageView};
use rocketmq::model::transaction::{Transaction, TransactionResolution};
use rocketmq::{Producer, SimpleConsumer};
use serde_json::{Value, json};

type Outcome<T = Value> = Result<T, Box<dyn Error + Send + Sync>>;
type Table<T> = LazyLock<Mutex<HashMap<String, T>>>;
/// Commits a transaction if its argument is true, and otherwise rolls it back.
type End = Box<dyn FnOnce(bool) -> Ending + Send>;
type Ending = Pin<Box<dyn Future<Output = Result<(), ClientError>> + Send>>;

struct Consumer {
    client: SimpleConsumer,
    topic: String,
    filter: FilterExpression,
}

static PRODUCERS: Table<Arc<Producer>> = LazyLock::new(Default::default);
static CONSUMERS: Table<Arc<Consumer>> = LazyLock::new(Default::default);
static RECEIVED: Table<Arc<MessageView>> = LazyLock::new(Default::default);
static TRANSACTIONS: Table<End> = LazyLock::new(Default::default);
static ANSWERS: Mutex<Vec<mpsc::Sender<String>>> = Mutex::new(Vec::new());

#[tokio::main]
async fn main() -> Outcome<()> {
    for line in std::io::stdin().lines() {
        let command: Value = serde_json::from_str(&line?)?;
        if let Some(callback) = command["callback"].as_u64() {
            ANSWERS.lock().unwrap()[callback as usize].send(text(&command, "answer").into())?;
        } else {
            tokio::spawn(serve(command));
        }
    }
    std::process::exit(0)
}

async fn serve(command: Value) {
    let id = command["id"].clone();
    // The client panics on some errors, which ends only the inner task.
    let line = match tokio::spawn(run(command)).await {
        Ok(Ok(result)) => json!({"id": id, "result": result}),
        Ok(Err(error)) => json!({"id": id, "error": error.to_string()}),
        Err(panic) => json!({"id": id, "error": panic.to_string()}),
    };
    println!("{line}");
}

async fn run(command: Value) -> Outcome {
    let (name, id) = (text(&command, "client"), text(&command, "message_id"));
    match text(&command, "op") {
        "open" if command["kind"] == "producer" => open_producer(&command).await?,
        "open" => open_consumer(&command).await?,
        "send" => return send(get(&PRODUCERS, name), &command).await,
        "send_batch" => return send_batch(get(&PRODUCERS, name), &command).await,
        "receive" => return receive(name, &command).await,
        "ack" => {
            let view = get(&RECEIVED, &format!("{name}{id}"));
            get(&CONSUMERS, name).client.ack(&*view).await?
        }
        op @ ("commit" | "rollback") => {
            let end = take(&TRANSACTIONS, id).ok_or("a transaction can be ended only once")?;
            end(op == "commit").await?
        }
        "close" => close(name).await?,
        op => return Err(format!("unknown operation {op}").into()),
    }
    Ok(Value::Null)
}

fn connection(command: &Value) -> ClientOption {
    let mut option = ClientOption::default();
    option.set_access_url(text(command, "endpoints").replace(';', ","));
    option.set_timeout(Duration::from_secs(10));
    if let Some(user) = command["user"].as_str() {
        option.set_access_key(user);
        option.set_secret_key(text(command, "secret"));
    }
    option
}

async fn open_producer(command: &Value) -> Outcome<()> {
    let name = text(command, "client").to_string();
    let mut option = ProducerOption::default();
    option.set_topics(vec![text(command, "topic")]);
    let checker = Box::new(move |_, view| match ask(&name, &view).as_str() {
        "COMMIT" => TransactionResolution::COMMIT,
        "ROLLBACK" => TransactionResolution::ROLLBACK,
        _ => TransactionResolution::UNKNOWN,
    });
    let mut producer = Producer::new_transaction_producer(option, connection(command), checker)?;
    producer.start().await?;
    put(&PRODUCERS, text(command, "client"), Arc::new(producer));
    Ok(())
}

async fn open_consumer(command: &Value) -> Outcome<()> {
    let topic = text(command, "topic").to_string();
    let mut option = SimpleConsumerOption::default();
    option.set_consumer_group(text(command, "group"));
    option.set_topics(vec![&topic]);
    let mut client = SimpleConsumer::new(option, connection(command))?;
    client.start().await?;
    let filter = match command["sql"].as_str() {
        Some(sql) => FilterExpression::new(FilterType::Sql, sql),
        None => FilterExpression::new(FilterType::Tag, text(command, "tags")),
    };
    let consumer = Consumer {
        client,
        topic,
        filter,
    };
    put(&CONSUMERS, text(command, "client"), Arc::new(consumer));
    Ok(())
}

async fn close(name: &str) -> Outcome<()> {
    const BUSY: &str = "a call is still in progress";
    if let Some(producer) = take(&PRODUCERS, name) {
        Arc::into_inner(producer).ok_or(BUSY)?.shutdown().await?;
    }
    if let Some(consumer) = take(&CONSUMERS, name) {
        let consumer = Arc::into_inner(consumer).ok_or(BUSY)?;
        consumer.client.shutdown().await?;
    }
    Ok(())
}

async fn send(producer: Arc<Producer>, command: &Value) -> Outcome {
    if command["half"] != true {
        let receipt = producer.send(message(command)?).await?;
        return Ok(json!({"message_id": receipt.message_id()}));
    }
    let transaction = producer.send_transaction_message(message(command)?).await?;
    let id = transaction.message_id().to_string();
    let end: End = Box::new(|commits| match commits {
        true => transaction.commit(),
        false => transaction.rollback(),
    });
    put(&TRANSACTIONS, &id, end);
    Ok(json!({"message_id": id}))
}

async fn send_batch(producer: Arc<Producer>, command: &Value) -> Outcome {
    let batch = command["messages"].as_array().ok_or("no messages")?;
    let messages = batch.iter().map(message).collect::<Result<_, _>>()?;
    let receipts = producer.batch_send(messages).await?;
    let ids = receipts.iter().map(|receipt| receipt.message_id());
    Ok(ids.map(|id| json!({"message_id": id})).collect())
}

fn message(fields: &Value) -> Result<impl Message + use<>, ClientError> {
    let mut message = MessageBuilder::builder()
        .set_topic(text(fields, "topic"))
        .set_body(text(fields, "body").into())
        .set_tag(text(fields, "tag"))
        .set_keys(vec![text(fields, "key").to_string()])
        .set_properties(HashMap::from([("note", text(fields, "note").to_string())]));
    if fields["group"] != "" {
        message = message.set_message_group(text(fields, "group"));
    }
    if let Some(due_s) = fields["due_s"].as_i64() {
        message = message.set_delivery_timestamp(due_s);
    }
    if fields["half"] == true {
        message = message.enable_transaction();
    }
    message.build()
}

async fn receive(name: &str, command: &Value) -> Outcome {
    let consumer = get(&CONSUMERS, name);
    let invisible = Duration::from_secs(command["invisible_s"].as_u64().ok_or("no time")?);
    let views = consumer
        .client
        .receive_with(&consumer.topic, &consumer.filter, 16, invisible)
        .await?;
    let messages = views.iter().map(described).collect();
    for view in views {
        let key = format!("{name}{}", view.message_id());
        put(&RECEIVED, &key, Arc::new(view));
    }
    Ok(messages)
}

fn ask(name: &str, view: &MessageView) -> String {
    let (sender, answer) = mpsc::channel();
    let mut answers = ANSWERS.lock().unwrap();
    let line = json!({"callback": answers.len(), "client": name, "message": described(view)});
    answers.push(sender);
    drop(answers);
    println!("{line}");
    tokio::task::block_in_place(|| answer.recv().unwrap())
}

fn described(view: &MessageView) -> Value {
    json!({
        "message_id": view.message_id(),
        "key": view.keys().join(" "),
        "body": String::from_utf8_lossy(view.body()),
        "tag": view.tag(),
        "note": view.properties().get("note"),
        "group": view.message_group().unwrap_or(""),
        "attempt": view.delivery_attempt(),
    })
}

fn text<'a>(fields: &'a Value, name: &str) -> &'a str {
    fields[name].as_str().unwrap_or("")
}

fn get<T: Clone>(table: &Table<T>, key: &str) -> T {
    table.lock().unwrap()[key].clone()
}

fn put<T>(table: &Table<T>, key: &str, value: T) {
    table.lock().unwrap().insert(key.into(), value);
}

fn take<T>(table: &Table<T>, key: &str) -> Option<T> {
    table.lock().unwrap().remove(key)
}
