package follow

// This file has what Stentor adds to etcd's protocol. It reads and writes those
// fields as unknown fields of etcd's messages, which works with the protobuf
// libraries of all versions of clientv3, and needs no generated code.

import (
	"context"
	"errors"
	"iter"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/protoadapt"
	"google.golang.org/protobuf/types/known/emptypb"
)

const (
	// stentorHeader is in the response headers of Stentor's watch streams.
	stentorHeader = "stentor-server"
	// withEpochHeader asks for the epoch in each response of a watch stream.
	withEpochHeader = "stentor-with-epoch"
	originMethod    = "/stentor.introspection.v1.Introspection/Origin"
	epochsMethod    = "/stentor.introspection.v1.Introspection/Epochs"
)

// The numbers of fields in Stentor's rpc.proto and introspection.proto.
const (
	netChangesField          = 1000 // WatchCreateRequest
	gapField                 = 1000 // WatchResponse
	withEpochField           = 1000 // RangeRequest
	epochField               = 1000 // ResponseHeader
	headerClusterField       = 1    // ResponseHeader
	headerRevisionField      = 3    // ResponseHeader
	clusterField             = 1    // OriginRequest
	originField              = 1    // OriginResponse
	predecessorField         = 2    // OriginResponse
	predecessorRevisionField = 3    // OriginResponse
	sinceField               = 1    // EpochsRequest
	headerField              = 1    // EpochsResponse
	epochsField              = 2    // EpochsResponse
	idField                  = 1    // Epoch
	afterField               = 2    // Epoch
)

// A gapPart says which part of a gap a response is. The end of a gap reads like
// a progress notification, and needs no name.
type gapPart uint64

const (
	gapBegin   gapPart = 1
	gapChanges gapPart = 2
)

// askForNetChanges makes Stentor bridge a compaction with a gap. etcd ignores it.
func askForNetChanges(request *pb.WatchCreateRequest) {
	setUnknown(request, varintField(netChangesField, protowire.EncodeBool(true)))
}

func gapPartOf(response *pb.WatchResponse) gapPart {
	return gapPart(unknownNumber(response, gapField))
}

// askForEpoch makes Stentor name the epoch in its response. etcd ignores it.
func askForEpoch(request *pb.RangeRequest) {
	setUnknown(request, varintField(withEpochField, protowire.EncodeBool(true)))
}

// withEpochs does the same for all responses of a watch stream.
func withEpochs(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, withEpochHeader, "true")
}

// epochOf returns the id of the epoch in which the header's revision was created,
// or 0 if that is unknown.
func epochOf(header *pb.ResponseHeader) uint64 {
	return unknownNumber(header, epochField)
}

// askEpochs returns the last revision of each epoch of the store's history, by
// id. It leaves out the epochs that have ended before the revision since.
func askEpochs(ctx context.Context, conn *grpc.ClientConn, since int64) (ends map[uint64]int64, header *pb.ResponseHeader, err error) {
	request, response := new(emptypb.Empty), new(emptypb.Empty)
	setUnknown(request, varintField(sinceField, uint64(since)))
	if err := conn.Invoke(ctx, epochsMethod, request, response); err != nil {
		return nil, nil, err
	}

	header = new(pb.ResponseHeader)
	for _, fields := range unknownMessages(response, headerField) {
		header.ClusterId = numberIn(fields, headerClusterField)
		header.Revision = int64(numberIn(fields, headerRevisionField))
	}

	// An epoch ends where the next one begins, and the last one at the present.
	ends = map[uint64]int64{}
	end := header.Revision
	for _, epoch := range slices.Backward(unknownMessages(response, epochsField)) {
		ends[numberIn(epoch, idField)] = end
		end = int64(numberIn(epoch, afterField))
	}
	return ends, header, nil
}

// A predecessor is the etcd that a cluster continues, with its last revision.
type predecessor struct {
	cluster  uint64
	revision int64
}

func askPredecessor(ctx context.Context, conn *grpc.ClientConn, cluster uint64) (predecessor, error) {
	request, response := new(emptypb.Empty), new(emptypb.Empty)
	field := protowire.AppendTag(nil, clusterField, protowire.Fixed64Type)
	setUnknown(request, protowire.AppendFixed64(field, cluster))

	if err := conn.Invoke(ctx, originMethod, request, response); err != nil {
		return predecessor{}, err
	}
	if unknownNumber(response, originField) == 0 {
		return predecessor{}, errors.New("the call has reached another cluster")
	}
	return predecessor{
		cluster:  unknownNumber(response, predecessorField),
		revision: int64(unknownNumber(response, predecessorRevisionField)),
	}, nil
}

func setUnknown(message protoadapt.MessageV1, fields []byte) {
	protoadapt.MessageV2Of(message).ProtoReflect().SetUnknown(fields)
}

func unknownFields(message protoadapt.MessageV1) []byte {
	return protoadapt.MessageV2Of(message).ProtoReflect().GetUnknown()
}

func varintField(field protowire.Number, value uint64) []byte {
	return protowire.AppendVarint(protowire.AppendTag(nil, field, protowire.VarintType), value)
}

// unknownNumber returns the value of an unknown field that is a number, or 0 if
// the message lacks it.
func unknownNumber(message protoadapt.MessageV1, field protowire.Number) uint64 {
	return numberIn(unknownFields(message), field)
}

// unknownMessages returns the encoded messages of an unknown field.
func unknownMessages(message protoadapt.MessageV1, field protowire.Number) (messages [][]byte) {
	for kind, encoded := range valuesIn(unknownFields(message), field) {
		if kind == protowire.BytesType {
			fields, _ := protowire.ConsumeBytes(encoded)
			messages = append(messages, fields)
		}
	}
	return messages
}

// numberIn is like unknownNumber, but for an encoded message.
func numberIn(fields []byte, field protowire.Number) (value uint64) {
	for kind, encoded := range valuesIn(fields, field) {
		switch kind {
		case protowire.VarintType:
			value, _ = protowire.ConsumeVarint(encoded)
		case protowire.Fixed64Type:
			value, _ = protowire.ConsumeFixed64(encoded)
		}
	}
	return value
}

// valuesIn iterates over the values that a field has in an encoded message.
func valuesIn(fields []byte, field protowire.Number) iter.Seq2[protowire.Type, []byte] {
	return func(yield func(protowire.Type, []byte) bool) {
		for rest := fields; len(rest) > 0; {
			number, kind, length := protowire.ConsumeField(rest)
			if length < 0 {
				return
			}

			_, _, tagLength := protowire.ConsumeTag(rest)
			if number == field && !yield(kind, rest[tagLength:length]) {
				return
			}
			rest = rest[length:]
		}
	}
}
