package mandoline

import (
	"os/exec"
	"testing"
)

// tests/released/README.md says why the program never changes.
func TestAProgramForTheReleasedPackageStillRuns(t *testing.T) {
	program := exec.Command("go", "run", "../../tests/released/45b1b9f7/library.go")
	if output, err := program.CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, output)
	}
}
