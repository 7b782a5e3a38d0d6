// Checks the history of one compare-and-set register, given as JSON on standard input. Prints Ok, Illegal or Unknown.
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/anishathalye/porcupine"
)

// An operation found the value From, and left the value To. For a read, the two are equal.
type operation struct {
	Call, Return int64
	From, To     uint64
}

var register = porcupine.Model{
	Init: func() any { return uint64(0) },
	Step: func(state, input, _ any) (bool, any) {
		op := input.(operation)
		return state == op.From, op.To
	},
}

func main() {
	var operations []operation
	if err := json.NewDecoder(os.Stdin).Decode(&operations); err != nil {
		log.Fatal(err)
	}
	var history []porcupine.Operation
	for _, op := range operations {
		history = append(history, porcupine.Operation{Input: op, Call: op.Call, Return: op.Return})
	}
	fmt.Print(porcupine.CheckOperationsTimeout(register, history, 2*time.Minute))
}
