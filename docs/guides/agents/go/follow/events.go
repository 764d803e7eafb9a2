package follow

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
)

// An event is a server-sent event of /watch.
type event struct {
	name string
	id   Position
	// The fields of all kinds of event. encoding/json decodes the base64 of keys and values.
	data struct {
		Key          []byte
		Value        []byte
		Revision     int64
		After        int64
		Position     Position
		Cause        Cause
		Continuation string
		ServerError
	}
}

// update returns the event as an update, or false if it is a heartbeat or of a kind that a later version has added.
func (e event) update() (Update, bool) {
	switch kind := Kind(e.name); kind {
	case Put, Delete, Gap, Reset, Checkpoint, Synced:
		return Update{
			Kind:     kind,
			Key:      e.data.Key,
			Value:    e.data.Value,
			Revision: cmp.Or(e.data.Revision, e.data.After),
			Position: cmp.Or(e.id, e.data.Position),
			Cause:    e.data.Cause,
		}, true
	default:
		return Update{}, false
	}
}

// An eventReader parses events as Stentor writes them: each has a name and one line of JSON.
type eventReader struct {
	lines *bufio.Reader
}

func newEventReader(body io.Reader) eventReader {
	return eventReader{bufio.NewReader(body)}
}

// next returns the next event. An event that the end of the stream has cut short is discarded.
func (r eventReader) next() (event, error) {
	var e event
	for {
		line, err := r.lines.ReadBytes('\n')
		if err != nil {
			return event{}, fmt.Errorf("the stream has ended: %w", err)
		}
		line = bytes.TrimSuffix(line, []byte("\n"))
		if len(line) == 0 {
			return e, nil
		}

		field, value, _ := bytes.Cut(line, []byte(": "))
		switch string(field) {
		case "event":
			e.name = string(value)
		case "id":
			e.id = Position(value)
		case "data":
			if err := json.Unmarshal(value, &e.data); err != nil {
				return event{}, fmt.Errorf("the event %q is invalid: %w", e.name, err)
			}
		}
	}
}
