//! Checks that a message passes through the steps documented in `ARCHITECTURE.md`.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, ConfirmSelectOptions,
    QueueDeclareOptions,
};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Connection, ConnectionProperties};

/// Returns the bold names of the numbered steps in `ARCHITECTURE.md`.
fn documented_steps() -> Vec<String> {
    let text = include_str!("../../../../ARCHITECTURE.md");
    let (_, message_path) =
        text.split_once("## The path of a message").expect("the section exists");
    let (message_path, _) = message_path.split_once("\n## ").expect("another section follows");
    message_path
        .lines()
        .filter_map(|line| line.split_once(". **"))
        .filter(|(number, _)| number.bytes().all(|byte| byte.is_ascii_digit()))
        .filter_map(|(_, remaining)| remaining.split_once("**"))
        .map(|(name, _)| name.to_owned())
        .collect()
}

/// A node process, killed on drop.
struct NodeProcess(Child);

impl Drop for NodeProcess {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ignored = (self.0.kill(), self.0.wait());
    }
}

async fn connect(port: u16) -> Connection {
    let deadline = Instant::now() + Duration::from_secs(20);
    let uri = format!("amqp://guest:guest@127.0.0.1:{port}/%2f");
    loop {
        match Connection::connect(&uri, ConnectionProperties::default()).await {
            Ok(connection) => return connection,
            Err(error) => assert!(Instant::now() < deadline, "failed to connect: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn message_follows_the_documented_path() {
    let dir = tempfile::tempdir().expect("create temporary directory");
    let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has free ports");
    let port = listener.local_addr().expect("the listener is bound").port();
    drop(listener);
    let mut child = Command::new(env!("CARGO_BIN_EXE_leveret"))
        .args(["--set", "log.level=off,message_path=trace"])
        .args(["--set", "listeners.http=none", "--set", "listeners.metrics=none"])
        .args(["--set", &format!("listeners.amqp=127.0.0.1:{port}")])
        .args(["--set", &format!("data_dir={}", dir.path().join("data").display())])
        .stderr(Stdio::piped())
        .spawn()
        .expect("the node starts");
    let log = BufReader::new(child.stderr.take().expect("stderr is piped"));
    let reader = std::thread::spawn(move || {
        log.lines()
            .map_while(Result::ok)
            .filter_map(|line| line.split_once(" message_path: ").map(|(_, step)| step.to_owned()))
            .collect::<Vec<String>>()
    });
    let mut node = NodeProcess(child);

    let connection = connect(port).await;
    let channel = connection.create_channel().await.expect("a channel");
    let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    let no_arguments = FieldTable::default();
    channel
        .queue_declare("message_path".into(), durable, no_arguments.clone())
        .await
        .expect("a queue");
    channel.confirm_select(ConfirmSelectOptions::default()).await.expect("confirms");
    let persistent = BasicProperties::default().with_delivery_mode(2);
    let options = BasicPublishOptions::default();
    let confirm = channel
        .basic_publish("".into(), "message_path".into(), options, b"hello", persistent)
        .await
        .expect("publish")
        .await
        .expect("receive confirm");
    assert!(confirm.is_ack());
    let mut consumer = channel
        .basic_consume(
            "message_path".into(),
            "".into(),
            BasicConsumeOptions::default(),
            no_arguments,
        )
        .await
        .expect("a consumer");
    let delivery = consumer.next().await.expect("a delivery").expect("the connection is open");
    assert_eq!(delivery.data, b"hello");
    delivery.ack(BasicAckOptions::default()).await.expect("send ack");
    // The node processes the ack before it replies to the close.
    channel.close(200, "done".into()).await.expect("the channel closes");
    connection.close(200, "done".into()).await.expect("the connection closes");

    let pid = node.0.id().to_string();
    Command::new("kill").args(["-TERM", &pid]).status().expect("kill runs");
    assert!(node.0.wait().expect("wait for the node").success(), "unclean shutdown");
    let steps = reader.join().expect("the reader ends with the log");

    let documented = documented_steps();
    eprintln!("documented: {}", documented.join(" → "));
    eprintln!("seen:       {}", steps.join(" → "));
    assert_eq!(documented.len(), 9);
    let mut remaining = steps.iter();
    for name in &documented {
        assert!(remaining.any(|step| step == name), "step {name} is missing or out of order");
    }
}
