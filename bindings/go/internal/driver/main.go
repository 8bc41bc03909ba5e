// Driver lets the shared suite of all clients test this module. It is no part of the API.
//
//	driver JOB SOURCE[,SOURCE..]                  answers each command on stdin with one line
//	driver JOB SOURCE[,SOURCE..] serve HOST:PORT  is a task until SIGTERM
package main

import (
	"errors"
	"log"
	"os"
	"strings"

	"mandoline"
)

func main() {
	if err := run(os.Args[1:]); err != nil {
		log.Fatal(err)
	}
}

func run(args []string) error {
	serves := len(args) == 4 && args[2] == "serve"
	if len(args) != 2 && !serves {
		return errors.New("usage: driver JOB SOURCE[,SOURCE..] [serve HOST:PORT]")
	}
	clerk, err := mandoline.NewClerk(args[0], strings.Split(args[1], ","))
	if err != nil {
		return err
	}
	defer clerk.Close()
	if serves {
		return serve(clerk, args[3])
	}
	return newCaller(clerk).answerAll(os.Stdin, os.Stdout)
}
