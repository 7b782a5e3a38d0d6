// Usage: kafka-go BOOTSTRAP TOPIC MAX_BYTES
//
// Reads partition 0 of a topic with kafka-go until stdin is closed, and prints `record OFFSET` for each record.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/segmentio/kafka-go"
)

func main() {
	maxBytes, err := strconv.Atoi(os.Args[3])
	if err != nil {
		log.Fatal(err)
	}
	reader := kafka.NewReader(kafka.ReaderConfig{
		Brokers:  strings.Split(os.Args[1], ","),
		Topic:    os.Args[2],
		MinBytes: 1,
		MaxBytes: maxBytes,
		MaxWait:  200 * time.Millisecond,
	})
	go printRecords(reader)
	if _, err := io.Copy(io.Discard, os.Stdin); err != nil {
		log.Fatal(err)
	}
}

func printRecords(reader *kafka.Reader) {
	for {
		message, err := reader.ReadMessage(context.Background())
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println("record", message.Offset)
	}
}
